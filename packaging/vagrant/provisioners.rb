require "digest"
require "shellwords"

module Trellis
  # The shell scripts that set a VM up.
  module Provisioners
    extend self

    UPLOAD = "/tmp/trellis.tar.gz"
    # The Pods of a chaos test connect to these ports of their node: those of the cluster checks, and the data clients.
    CHAOS_PORTS = "7947,7948"

    # /tmp may be in memory, and too small for unpacked debug programs. A tarball from Windows has no execute bits.
    def install
      <<~SHELL
        set -e
        #{"echo TRELLIS_PATIENCE=#{ENV["TRELLIS_PATIENCE"]} >/etc/default/trellis" if ENV["TRELLIS_PATIENCE"]}
        release=$(mktemp -d -p /var/tmp trellis-release.XXXXXX)
        trap 'rm -rf "$release" #{UPLOAD}' EXIT
        tar -xzf #{UPLOAD} -C "$release" --strip-components 1
        chmod +x "$release"/*.sh "$release"/bin/*
        "$release/install.sh" #{Trellis.setting("INSTALL_FLAGS", "").shellsplit.shelljoin}
      SHELL
    end

    # The rules of docs/operate/install.md, SSH and chaos tests; nil without TRELLIS_FIREWALL.
    def firewall
      return if Trellis.setting("FIREWALL", "").empty?
      abort "TRELLIS_FIREWALL=#{ENV["TRELLIS_FIREWALL"]}: expected ufw" unless ENV["TRELLIS_FIREWALL"] == "ufw"
      pods = Topology.pod_cidr
      <<~SHELL
        set -e
        command -v ufw >/dev/null || { echo "this box has no ufw; the box of 'make box' has" >&2; exit 1; }
        ufw allow 22/tcp
        ufw allow 6443,2380,10250/tcp
        ufw allow 7946,4789,51820/udp
        ufw allow from #{pods} to any port 553
        ufw allow from #{pods} to any port #{CHAOS_PORTS} proto tcp
        ufw route allow from #{pods}
        ufw route allow to #{pods}
        #{%w[from to].map { |side| "ufw route allow #{side} #{Topology::IPV6_PODS}" }.join("; ") if Topology.dual_stack?}
        ufw --force enable
      SHELL
    end

    # No Pod may start on an empty mount point, and no volume may be provisioned in a shared folder.
    def shared_folders
      paths = Mounts.usable.map(&:node)
      <<~SHELL
        install -D -m 644 /dev/stdin /etc/systemd/system/trellis-node-agent.service.d/shared-folders.conf <<END
        [Unit]
        RequiresMountsFor=#{paths.join(" ")}
        [Service]
        Environment=TRELLIS_SHARED_DIRECTORIES=#{paths.join(":")}
        END
      SHELL
    end

    # In fstab, because `trellis-lab start` boots a VM without Vagrant. The tag is the one that vagrant-libvirt derives.
    def mount_9p(mount)
      tag = Digest::MD5.hexdigest(mount.host)[0, 31]
      entry = "#{tag} #{mount.node} 9p trans=virtio,version=9p2000.L,nofail,_netdev,#{mount.mode} 0 0"
      <<~SHELL
        set -e
        modprobe -a 9p 9pnet_virtio || { echo "shared folders need a box whose kernel has 9p, such as that of 'make box'" >&2; exit 1; }
        printf '9p\\n9pnet_virtio\\n' >/etc/modules-load.d/trellis-shared.conf
        mkdir -p #{mount.node}
        grep -qxF '#{entry}' /etc/fstab || echo '#{entry}' >>/etc/fstab
        systemctl daemon-reload
        mountpoint -q #{mount.node} || mount #{mount.node}
        mountpoint #{mount.node}
        sync
      SHELL
    end

    # Adds the node's IPv6 address to the interface with its IPv4 address. It is a service, because `trellis-lab start` boots
    # a VM without Vagrant, and it repeats, because Vagrant removes other addresses when it configures the interface.
    def ipv6_address(node)
      address = Topology.ipv6_address(node)
      <<~SHELL
        set -e
        install -D -m 755 /dev/stdin /usr/local/sbin/trellis-lab-ipv6 <<'END'
        #!/bin/sh
        while :; do
          interface=$(ip -o -4 address show to #{node.address} | awk '{ print $2; exit }')
          [ -z "$interface" ] || ip -o -6 address | grep -qF " #{address} " || ip address add #{address} dev "$interface" nodad
          sleep 5
        done
        END
        install -m 644 /dev/stdin /etc/systemd/system/trellis-lab-ipv6.service <<END
        [Service]
        ExecStart=/usr/local/sbin/trellis-lab-ipv6
        [Install]
        WantedBy=multi-user.target
        END
        systemctl daemon-reload
        systemctl enable --now trellis-lab-ipv6
        timeout 60 sh -c 'until ip -o -6 address | grep -qF " #{address} "; do sleep 1; done'
        sync
      SHELL
    end

    def static_address(mac, address)
      <<~SHELL
        set -e
        printf '[Match]\\nMACAddress=#{mac}\\n[Network]\\nAddress=#{address}/#{Topology.subnet.prefix}\\n' >/etc/systemd/network/05-nodes.network
        networkctl reload
        timeout 60 sh -c 'until ip -o address | grep -qF " #{address}/"; do sleep 1; done'
      SHELL
    end
  end
end
