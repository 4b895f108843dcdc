require "fileutils"
require "json"

module Trellis
  # The lab's entry in the file in which `trellis` on this machine keeps its contexts.
  module HostContext
    extend self

    def name = Trellis.setting("CONTEXT", "vagrant")
    def exist? = read["contexts"].key?(name)

    def write(context)
      file = read
      file["contexts"][name] = context
      file["current"] = name
      FileUtils.mkdir_p(File.dirname(path))
      File.write(path, JSON.pretty_generate(file), perm: 0o600)
    end

    private

    def path
      folder = ENV.fetch("XDG_CONFIG_HOME", "").empty? ? File.join(Dir.home, ".config") : ENV.fetch("XDG_CONFIG_HOME")
      Trellis.setting("CONFIG", File.join(folder, "trellis/config.json"))
    end

    def read
      file = File.exist?(path) ? JSON.parse(File.read(path, mode: "r:bom|utf-8")) : { "version" => 1, "contexts" => {} }
      file.is_a?(Hash) && file["contexts"].is_a?(Hash) ? file : raise(JSON::ParserError)
    rescue JSON::ParserError
      # The parser's message would quote the file, which has private keys.
      raise Refused, "#{path} is not a valid file of contexts: repair or move it, then run `vagrant up`", cause: nil
    end
  end
end
