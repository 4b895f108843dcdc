require "fileutils"
require "rubygems/package"
require "zlib"

module Trellis
  # Finds the tarball that the VMs install.
  module Release
    extend self

    # nil if there is none. Another architecture's is the last resort, so that Preflight can say what is wrong.
    def tarball
      suffix = "-#{Guest.architecture}-linux.tar.gz"
      files = candidates.select { |file| File.file?(file) }
      files.max_by { |file| [file.end_with?(suffix) ? 1 : 0, File.mtime(file)] }
    end

    # Whether the Vagrantfile is part of a release, as opposed to a checkout.
    def unpacked? = File.file?(File.join(Trellis.root, "ARCH"))

    # The tarball's ARCH file, such as "x86_64 Linux with glibc 2.34 or newer"; nil if it has none.
    def requirements(file)
      Zlib::GzipReader.open(file) do |gzip|
        Gem::Package::TarReader.new(gzip).find { |entry| File.basename(entry.full_name) == "ARCH" }&.read&.strip
      end
    rescue Zlib::Error, Gem::Package::Error, ArgumentError
      nil
    end

    private

    def candidates
      named = ENV["TRELLIS_DIST"]
      return [named.match?(%r{\Ahttps?://}) ? Download.local_copy(named) : named] if named
      packed = [File.join(Trellis.target_dir, "dist"), Trellis.root].flat_map do |directory|
        Dir.glob("trellis-*-linux.tar.gz", base: directory).map { |name| File.join(directory, name) }
      end
      unpacked? ? packed + [repacked] : packed
    end

    # It is not in target, which belongs to root after `sudo make-user-box target/box`.
    def repacked
      file = File.join(Trellis.state_dir, "trellis-release", "#{File.basename(Trellis.root)}.tar.gz")
      names = %w[ARCH install.sh uninstall.sh] + Dir.glob("{bin,systemd}/*", base: Trellis.root)
      pack(names, file) unless File.file?(file) && (names + %w[bin systemd]).all? { |name| changed(name) < File.mtime(file) }
      file
    rescue SystemCallError => error
      abort "cannot pack #{Trellis.root} into #{file}: #{error.message}"
    end

    # Unpacking keeps a file's old mtime, and on Windows ctime is the time of its creation.
    def changed(name)
      stat = File.stat(File.join(Trellis.root, name))
      [stat.ctime, stat.mtime].max
    end

    # Not with the host's tar: GNU tar takes a drive letter for a host name.
    def pack(names, file)
      FileUtils.mkdir_p(File.dirname(file))
      Zlib::GzipWriter.open("#{file}.#{Process.pid}", Zlib::BEST_SPEED) do |gzip|
        Gem::Package::TarWriter.new(gzip) do |tar|
          names.each do |name|
            content = File.binread(File.join(Trellis.root, name))
            tar.add_file_simple("trellis/#{name}", 0o644, content.bytesize) { |entry| entry.write(content) }
          end
        end
      end
      File.rename("#{file}.#{Process.pid}", file)
    end
  end
end
