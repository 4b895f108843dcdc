module Trellis
  # Refuses, before a VM boots, what could only fail afterwards.
  module Preflight
    extend self

    def check(machine, node)
      check_mounts(machine.provider_name)
      unless machine.id
        TopologyRules.check(machine.provider_name)
        check_local_box(machine) if Box.local?(node.box)
      end
      if machine.provider_name == :qemu && !File.socket?(Providers.vmnet_socket)
        raise Refused, "#{Providers.vmnet_socket} is missing: start socket_vmnet, as in docs/lab/vagrant.md"
      end
    end

    def check_release(machine, box)
      tarball = Release.tarball
      unless tarball
        raise Refused, "TRELLIS_DIST=#{ENV["TRELLIS_DIST"]}: no such file" if ENV["TRELLIS_DIST"]
        raise Refused, "no release to install: run `make vagrant` or `#{CONTAINER_BUILD}`, or name one with TRELLIS_DIST"
      end
      needs = Release.requirements(tarball) or raise Refused, "#{tarball} is not a Trellis release tarball: it has no ARCH file"
      architecture, glibc = needs.split.first, needs[/glibc ([0-9.]+)/, 1]
      raise Refused, "#{tarball} is for #{architecture}, but the VMs are #{Guest.architecture}" if architecture != Guest.architecture
      check_glibc(machine, box, tarball, glibc) if glibc
    end

    private

    def check_mounts(provider)
      Mounts.all.each do |mount|
        problem = provider == :qemu ? "that needs libvirt or VirtualBox" : Mounts.problem(mount)
        raise Refused, "cannot share #{mount.host.inspect} at #{mount.node.inspect}: #{problem}" if problem
      end
    end

    def check_local_box(machine)
      if Guest.arm64? && machine.provider_name == :virtualbox
        raise Refused, "the arm64 box is for the libvirt and qemu providers: choose one, or set TRELLIS_BOX"
      end
      return if machine.box
      unless Providers::NAMES.include?(machine.provider_name)
        raise Refused, "there is no box for #{machine.provider_name}: use --provider with one of #{Providers::NAMES.join(", ")}"
      end
      file = Box.local_file(machine.provider_name)
      if file.match?(/[\[\]]/)
        raise Refused, "Vagrant cannot add a box from a path with brackets: rename the folder of #{file}"
      end
      return if File.size?(file)
      build = Release.unpacked? ? "`chmod -R +x scripts packaging/vm && sudo packaging/vm/make-user-box target/box` on Linux" : "`make box` or `#{CONTAINER_BUILD}`"
      raise Refused, "#{file} is missing or empty: build it with #{build}, or name another box with TRELLIS_BOX_URL"
    end

    def check_glibc(machine, box, tarball, wanted)
      found = Box.glibc(box)
      return machine.ui.warn("the release needs glibc #{wanted}; set TRELLIS_BOX_GLIBC to check #{box} before it boots") unless found
      raise Refused, "TRELLIS_BOX_GLIBC=#{found}: expected a version such as 2.36" unless found.match?(/\A\d+(\.\d+)+\z/)
      return if Gem::Version.new(found) >= Gem::Version.new(wanted)
      raise Refused, "#{tarball} needs glibc #{wanted}, but #{box} has #{found}: run `make dist-static`, or choose a newer box"
    end
  end
end
