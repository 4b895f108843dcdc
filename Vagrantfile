# -*- mode: ruby -*-
# A Trellis cluster of VMs, each with its own kernel, systemd and cgroup v2, installed by the same script as on
# physical machines. `make vagrant` builds what it needs and runs `vagrant up`. On a host without Rust:
#
#   docker build --target vagrant -o target .
#   vagrant up
#
# The usual settings follow; docs/reference/lab.md has all of them.
#
#   TRELLIS_CONTROL_PLANES=3 TRELLIS_WORKERS=3   number of nodes; or
#   TRELLIS_TOPOLOGY=FILE.yaml (or .toml)        the file that `trellis-lab up -f` takes; it overrides the rest
#   TRELLIS_SUBNET=192.168.56.0/24               the private network of the nodes
#   TRELLIS_MEMORY=1024 TRELLIS_CPUS=1           of each VM
#   TRELLIS_BOX=NAME or TRELLIS_BOX_URL=URL      any Debian or Ubuntu with systemd (default: the box in target/box)
#   TRELLIS_DIST=FILE.tar.gz (or its URL)        the release to install (default: the newest in target/dist)
#   TRELLIS_EMULATE=1 TRELLIS_PATIENCE=6         libvirt without KVM, and longer timeouts for such slow nodes
$LOAD_PATH.unshift(File.join(__dir__, "packaging/vagrant"))
require "trellis"
Trellis.root = __dir__

# Vagrant chooses the provider after it has read this file.
ENV["VAGRANT_DEFAULT_PROVIDER"] = Trellis::Topology["provider"] if Trellis::Topology["provider"]

Vagrant.configure("2") do |config|
  config.vm.synced_folder ".", "/vagrant", disabled: true
  # Emulated VMs are slow, especially while others boot.
  config.vm.boot_timeout = 900
  config.ssh.connect_timeout = 60
  # Vagrant then cuts the power. A node waits for its Pods' replacements, gives the Pods a minute, and unmounts their disks.
  config.vm.graceful_halt_timeout = 300

  # By default n1 to n6, at 192.168.56.11 to .16. All run Pods, and the first three also run the control plane.
  Trellis::Topology.nodes.each do |node|
    config.vm.define node.name do |definition|
      vm = definition.vm
      vm.box = node.box
      vm.box_url = ENV["TRELLIS_BOX_URL"] if ENV["TRELLIS_BOX_URL"] && node.box == Trellis::Box.default
      vm.hostname = node.name
      vm.network :private_network, ip: node.address, netmask: Trellis::Topology.netmask

      vm.provider(:virtualbox) { |provider, override| Trellis::Providers.virtualbox(provider, override.vm, node) }
      vm.provider(:libvirt) { |provider, override| Trellis::Providers.libvirt(provider, override.vm, node) }
      vm.provider(:qemu) { |provider, override| Trellis::Providers.qemu(provider, override.vm, node) }

      # At the end of `vagrant up`, Startup runs `trellis cluster init` on the first node and `join` on the others.
      definition.trigger.before :up do |trigger|
        trigger.name = "check the topology, the box and the release"
        trigger.ruby { |_, machine| Trellis::Startup.before_up(machine, node) }
      end
      definition.trigger.before :provision do |trigger|
        trigger.name = "check the release"
        trigger.ruby { |_, machine| Trellis::Startup.before_provision(machine, node) }
      end
      definition.trigger.after :provision do |trigger|
        trigger.name = "cluster"
        trigger.ruby { |env, machine| Trellis::Startup.after_provision(env, machine) }
      end
      # Like `up`, these can be the first command after a reboot of the host.
      definition.trigger.after %i[reload resume] do |trigger|
        trigger.name = "the lab's helpers"
        trigger.ruby { Trellis::Helpers.resume }
      end

      scripts = Trellis::Provisioners
      tarball = Trellis::Release.tarball
      # With a missing source, Vagrant would also refuse to stop or destroy the machine.
      vm.provision :file, source: tarball, destination: scripts::UPLOAD if tarball
      vm.provision :shell, name: "IPv6", inline: scripts.ipv6_address(node) if Trellis::Topology.dual_stack?
      vm.provision :shell, name: "firewall", inline: scripts.firewall if scripts.firewall
      vm.provision :shell, name: "shared folders", inline: scripts.shared_folders if Trellis::Mounts.usable.any?
      vm.provision :shell, name: "install", inline: scripts.install
    end
  end
end
