require "digest"
require "fileutils"
require "open-uri"

module Trellis
  # Downloads a release and verifies its checksum.
  module Download
    extend self

    MAX_BYTES = 1 << 30

    # Only provisioning refreshes the copy, so that VMs start and stop without the server.
    def local_copy(url)
      return @local_copy if @local_copy
      file = File.join(Trellis.target_dir, "downloads", "#{Digest::SHA256.hexdigest(url)[0, 16]}.tar.gz")
      provisions = (ARGV & %w[provision --provision]).any?
      refresh(URI(url), file) if provisions || ((ARGV & %w[up reload]).any? && !File.file?(file))
      @local_copy = file
    rescue StandardError => error
      abort "TRELLIS_DIST=#{url}: #{error.message}"
    end

    private

    def refresh(url, file)
      expected = published_checksum(url)
      return if File.file?(file) && Digest::SHA256.file(file).hexdigest == expected
      warn "Downloading #{File.basename(url.path)}"
      content = fetch(url)
      actual = Digest::SHA256.hexdigest(content)
      raise "wrong checksum: expected #{expected}, got #{actual}" unless actual == expected
      FileUtils.mkdir_p(File.dirname(file))
      File.binwrite("#{file}.#{Process.pid}", content)
      File.rename("#{file}.#{Process.pid}", file)
    end

    # From SHA256SUMS next to the tarball, or from the .sha256 file of `make dist`.
    def published_checksum(url)
      name = File.basename(url.path)
      ["SHA256SUMS", "#{name}.sha256"].each do |list|
        checksum = fetch(url + list)[/^(\h{64}) [ *]#{Regexp.escape(name)}$/, 1]
        return checksum.downcase if checksum
      rescue OpenURI::HTTPError
        next
      end
      raise "found no checksum in SHA256SUMS or #{name}.sha256 at that location"
    end

    def fetch(url)
      limit = ->(bytes) { raise "larger than #{MAX_BYTES >> 20} MiB" if bytes > MAX_BYTES }
      url.read("Accept-Encoding" => "identity", open_timeout: 30, read_timeout: 60, progress_proc: limit).b
    end
  end
end
