require "json"
require "open3"
require "yaml"

module Trellis
  # Reads and validates the file that TRELLIS_TOPOLOGY names, by the rules of trellis-lab.
  class TopologyFile
    MAX_BYTES = 1 << 20
    KEYS = %w[
      name subnet control_planes workers pod_cidr certificate_lifetime insecure_registries provider mounts nodes memory
      cpus box
    ].freeze
    NODE_KEYS = %w[name roles address labels memory cpus box].freeze

    # Parses a number of MiB, or a Kubernetes quantity such as 2Gi; nil for anything else.
    def self.mebibytes(size)
      return size.to_i if size.to_s.match?(/\A\d+\z/)
      match = size.to_s.match(/\A(\d*\.?\d+)(k|Ki|[MGT]i?)\z/) or return
      bytes = Rational(match[1]) * (match[2].end_with?("i") ? 1024 : 1000)**("KMGT".index(match[2][0].upcase) + 1)
      (bytes / (1 << 20)).ceil if bytes >= 1 << 20
    end

    def initialize(path) = @path = path

    def read
      fields = @path.downcase.end_with?(".toml") ? parse_toml : YAML.safe_load(text) || {}
      nodes = fields["nodes"] || []
      unknown = (fields.keys - KEYS) | (nodes.flat_map(&:keys) - NODE_KEYS)
      refuse "unknown field #{unknown.join(", ")}" unless unknown.empty?
      normalize_size(fields, "")
      nodes.each { |node| normalize_size(node, "node #{node["name"]}: ") }
      fields
    end

    private

    def refuse(why) = abort("TRELLIS_TOPOLOGY=#{@path}: #{why}")

    def text
      refuse "the file exceeds the limit of 1 MiB" if File.size(@path) > MAX_BYTES
      content = File.read(@path, mode: "rb:BOM|UTF-8")
      refuse "the file must be UTF-8 or UTF-16 text" unless content.valid_encoding?
      content = content.encode("UTF-8")
      refuse "the file is empty" if content.lines.all? { |line| ["", "---", "..."].include?(line[/[^#]*/].strip) }
      content
    rescue SystemCallError => error
      refuse error.class.new.message
    end

    # Vagrant's Ruby has no TOML parser.
    def parse_toml
      program = "import json, sys, tomllib; print(json.dumps(tomllib.load(sys.stdin.buffer), default=str))"
      output, errors, status = Open3.capture3("python3", "-c", program, stdin_data: text, binmode: true)
      return JSON.parse(output) if status.success?
      refuse errors.lines.last.to_s.strip unless errors.include?("No module named 'tomllib'")
      raise Errno::ENOENT
    rescue Errno::ENOENT
      refuse "to read TOML, Vagrant needs python3, 3.11 or newer; or write the file as YAML"
    end

    def normalize_size(fields, prefix)
      fields.slice("memory", "cpus").compact.each do |key, given|
        value = key == "memory" ? TopologyFile.mebibytes(given) : given
        expected = "a positive integer#{", or a size such as 2Gi" if key == "memory"}"
        refuse "#{prefix}#{key}: #{given.inspect} must be #{expected}" unless value.is_a?(Integer) && value.positive?
        fields[key] = value
      end
    end
  end
end
