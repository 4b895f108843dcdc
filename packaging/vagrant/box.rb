require "digest"

module Trellis
  # The disk image that VMs are created from.
  module Box
    extend self

    # The box that packaging/vm/make-user-box builds. It is in no registry.
    LOCAL = "trellis/debian12"
    # By a part of the box's name.
    GLIBC = {
      /bullseye|debian-?11/ => "2.31", /bookworm|debian-?12/ => "2.36", /trixie|debian-?13/ => "2.41",
      /jammy|ubuntu-?22\.?04/ => "2.35", /noble|ubuntu-?24\.?04/ => "2.39"
    }.freeze

    def default
      return ENV["TRELLIS_BOX"] if ENV["TRELLIS_BOX"]
      # Vagrant never fetches a name that is installed, so each URL needs its own.
      ENV["TRELLIS_BOX_URL"] ? "trellis/url-#{Digest::SHA256.hexdigest(ENV["TRELLIS_BOX_URL"])[0, 8]}" : LOCAL
    end

    def local?(box) = box == LOCAL && !(ENV["TRELLIS_BOX_URL"] && box == default)

    def local_file(provider)
      format = provider == :qemu ? :libvirt : provider
      File.join(Trellis.target_dir, "box/#{format}#{"-arm64" if Guest.arm64?}.box")
    end

    # Vagrant decodes escapes such as %20 in a box's path.
    def local_url(provider) = local_file(provider).gsub("%", "%25")

    # nil for an unknown box.
    def glibc(box) = ENV["TRELLIS_BOX_GLIBC"] || GLIBC.find { |name, _| box.match?(name) }&.last
  end
end
