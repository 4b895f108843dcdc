module Trellis
  Mount = Struct.new(:host, :node, :read_only) do
    def mode = read_only ? "ro" : "rw"
  end

  # The host's folders that the VMs share.
  module Mounts
    extend self

    # HOST:NODE[:MODE], where HOST may start with a drive letter.
    SYNTAX = %r{\A(?<host>[A-Za-z]:[\\/][^:]*|[^:]+):(?<node>/[^:]*)(?::(?<mode>ro|rw))?\z}
    # The system, the daemons, the provisioners or the faults write here, so no shared folder may overlap them.
    RESERVED = %w[
      /proc /sys /dev /run /var/run /bin /sbin /lib /lib64 /usr /etc /boot /root /tmp /home/vagrant/.ssh /opt/trellis
      /var/lib/trellis /var/lib/kubelet /var/lib/systemd /var/log /var/tmp
    ].freeze

    # Those of the topology file, and those that `trellis-lab --vagrant up --mount` has recorded.
    def all
      record = File.join(Trellis.state_dir, "trellis-mounts")
      recorded = File.file?(record) ? File.readlines(record, chomp: true) : []
      (Array(Topology["mounts"]) + recorded).map { |text| parse(text) }.uniq
    end

    # Only Preflight refuses the others, so that a VM can still be destroyed.
    def usable = all.reject { |mount| problem(mount) }

    # Why the folder cannot be shared; nil if it can.
    def problem(mount)
      return "it is not a directory" unless File.directory?(mount.host)
      managed = [Trellis.state_dir, *ENV["TRELLIS_LAB_DIR"]].find { |directory| inside?(mount.host, real_path(directory)) }
      return "the lab deletes the files in #{managed}" if managed
      # The path goes into fstab, a unit file and a shell command.
      return "a VM's path has only letters, digits and _-./, and no .." if mount.node.match?(%r{[^\w./-]|\.\.})
      others = all - [mount]
      return "VMs can mount a folder only once" if others.any? { |other| other.host == mount.host }
      taken = (RESERVED + others.map(&:node)).find { |path| inside?(path, mount.node) || inside?(mount.node, path) }
      "it overlaps #{taken}" if taken
    end

    private

    def parse(text)
      match = SYNTAX.match(text.to_s) or abort "mounts: #{text.inspect}: expected HOST:NODE or HOST:NODE:ro"
      host = real_path(File.expand_path(match[:host], File.dirname(Trellis.setting("TOPOLOGY", "."))))
      components = match[:node].split("/") - ["", "."]
      Mount.new(host, "/#{components.join("/")}", match[:mode] == "ro")
    end

    def real_path(path) = File.exist?(path) ? File.realpath(path) : File.expand_path(path)
    def inside?(path, directory) = File.join(path, "").start_with?(File.join(directory, ""))
  end
end
