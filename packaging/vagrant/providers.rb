require "ipaddr"

module Trellis
  # A node's hardware, box file and shared folders under each provider. `vm` holds that provider's overrides.
  module Providers
    extend self

    NAMES = %i[virtualbox libvirt qemu].freeze
    FIRST_SSH_PORT = 22_000
    # The size of 192.168.56.0/21, where VirtualBox allows private networks.
    SSH_PORTS = 2048

    def virtualbox(provider, vm, node)
      provider.memory, provider.cpus = node.memory, node.cpus
      provider.linked_clone = true
      use_local_box(vm, node, :virtualbox)
      # By default, Vagrant gives a new VM the port of one that is off.
      port = FIRST_SSH_PORT + IPAddr.new(node.address).to_i % SSH_PORTS
      vm.network :forwarded_port, id: "ssh", guest: 22, host: port, host_ip: "127.0.0.1", auto_correct: true
      Mounts.usable.each { |mount| vm.synced_folder mount.host, mount.node, type: "virtualbox", mount_options: [mount.mode] }
    end

    def libvirt(provider, vm, node)
      provider.memory, provider.cpus = node.memory, node.cpus
      # Fedora's default is the user's session, which cannot create the nodes' network.
      provider.qemu_use_session = false
      provider.graphics_type = "none"
      libvirt_emulated(provider) if ENV["TRELLIS_EMULATE"]
      libvirt_arm64(provider) if Guest.arm64?
      use_local_box(vm, node, :libvirt)
      Mounts.usable.each do |mount|
        vm.synced_folder mount.host, mount.node, type: "9p", accessmode: "squash", mount: false, readonly: (true if mount.read_only)
        vm.provision :shell, name: "mount #{mount.node}", inline: Provisioners.mount_9p(mount)
      end
    end

    # vagrant-qemu's own private networks need root and cloud-init. This adds an interface on socket_vmnet instead.
    def qemu(provider, vm, node)
      octets = IPAddr.new(node.address).hton.bytes
      mac = format("52:55:%02x:%02x:%02x:%02x", *octets)
      provider.memory, provider.smp = "#{node.memory}M", node.cpus.to_s
      provider.ssh_port, provider.ssh_auto_correct = 50_000 + octets.last, true
      provider.qemu_bin = ["#{homebrew}/opt/socket_vmnet/bin/socket_vmnet_client", vmnet_socket, "qemu-system-#{Guest.architecture}"]
      # On one bus, the first interface is eth0.
      provider.net_device = "virtio-net-pci"
      provider.extra_qemu_args = %W[-netdev socket,id=nodes,fd=3 -device virtio-net-pci,netdev=nodes,mac=#{mac}]
      use_local_box(vm, node, :qemu)
      vm.provision :shell, name: "network", inline: Provisioners.static_address(mac, node.address)
    end

    def vmnet_socket = Trellis.setting("VMNET_SOCKET", "#{homebrew}/var/run/socket_vmnet")

    private

    def homebrew = ENV.fetch("HOMEBREW_PREFIX", "/opt/homebrew")

    # Also if the file is missing: without a URL, Vagrant would look the name up in its registry.
    def use_local_box(vm, node, provider)
      vm.box_url = Box.local_url(provider) if Box.local?(node.box)
    end

    def libvirt_emulated(provider)
      provider.driver = "qemu"
      provider.cpu_mode = "custom"
      # x86-64-v2 on an AMD model. On Intel's, Linux isolates its page tables, which flushes QEMU's TLB in each system call.
      provider.cpu_model = "qemu64"
      %w[popcnt ssse3 sse4.1 sse4.2].each { |name| provider.cpu_feature name: name, policy: "require" }
      provider.video_type = "none"
      provider.emulator_path = ENV["TRELLIS_EMULATOR"] if ENV["TRELLIS_EMULATOR"]
    end

    def libvirt_arm64(provider)
      provider.machine_type = "virt"
      provider.cpu_mode = "host-passthrough"
      provider.loader = Trellis.setting("FIRMWARE", "/usr/share/qemu-efi-aarch64/QEMU_EFI.fd")
      # The defaults are a PC's.
      provider.features = []
      provider.inputs = []
      provider.video_type = "none"
    end
  end
end
