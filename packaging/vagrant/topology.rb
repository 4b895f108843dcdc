require "ipaddr"

module Trellis
  Node = Struct.new(:name, :address, :roles, :labels, :memory, :cpus, :box) do
    def member? = roles.include?("control-plane")
    def worker? = roles.include?("worker")
  end

  # The nodes and their network, from the topology file or else the environment. trellis-lab derives the same.
  module Topology
    extend self

    MAX_NODES = 200
    FIRST_HOST = 11
    # A node's IPv6 address is this prefix, followed by its IPv4 address.
    IPV6_MACHINES = IPAddr.new("fd00:1ab::/96")
    IPV6_PODS = "fd00:1ab:1::/96"
    IPV6_SERVICES = "fd00:1ab:2::/112"

    # A field of the topology file, or nil.
    def [](key)
      @fields ||= ENV["TRELLIS_TOPOLOGY"] ? TopologyFile.new(ENV["TRELLIS_TOPOLOGY"]).read : {}
      @fields[key]
    end

    def subnet_text = self["subnet"] || Trellis.setting("SUBNET", "192.168.56.0/24")
    def subnet = IPAddr.new(subnet_text)
    def netmask = IPAddr.new("255.255.255.255").mask(subnet.prefix).to_s
    def pod_cidr = self["pod_cidr"] || "10.244.0.0/16"
    # `trellis-lab --vagrant up --dual-stack` leaves the file.
    def dual_stack? = self["dual_stack"] || File.exist?(File.join(Trellis.state_dir, "trellis-dual-stack"))
    def ipv6_address(node) = "#{IPAddr.new(IPV6_MACHINES.to_i | IPAddr.new(node.address).to_i, Socket::AF_INET6)}/#{96 + subnet.prefix}"
    def members = nodes.select(&:member?)

    # The flags of `trellis cluster init` for the ranges that are not its defaults.
    def range_flags
      return ["--pod-cidr #{pod_cidr},#{IPV6_PODS}", "--service-cidr 10.96.0.0/16,#{IPV6_SERVICES}"] if dual_stack?
      self["pod_cidr"] ? ["--pod-cidr #{pod_cidr}"] : []
    end

    def nodes
      all = entries.each_with_index.map { |entry, index| node(entry, index) }
      abort "the first node must have the role control-plane" unless all.first&.member?
      all
    end

    private

    def number(name, default)
      text = Trellis.setting(name, default)
      text.match?(/\A\d+\z/) ? text.to_i : abort("TRELLIS_#{name}=#{text}: not a number")
    end

    def entries
      control_planes = self["control_planes"] || number("CONTROL_PLANES", 3)
      workers = self["workers"] || number("WORKERS", 3)
      count = self["nodes"]&.size || control_planes + workers
      abort "#{self["nodes"] ? "nodes" : "workers"}: #{count} nodes; the limit is #{MAX_NODES}" if count > MAX_NODES
      self["nodes"] || (1..count).map do |number|
        { "name" => "n#{number}", "roles" => number <= control_planes ? %w[control-plane worker] : %w[worker] }
      end
    end

    def node(entry, index)
      address = entry["address"] || IPAddr.new(subnet.to_i + FIRST_HOST + index, subnet.family).to_s
      size = entry["memory"] || self["memory"] || Trellis.setting("MEMORY", 1024)
      memory = TopologyFile.mebibytes(size) or abort "TRELLIS_MEMORY=#{size}: expected MiB, or a size such as 2Gi"
      cpus = entry["cpus"] || self["cpus"] || number("CPUS", 1)
      box = entry["box"] || self["box"] || Box.default
      Node.new(entry["name"].to_s, address, entry["roles"] || ["worker"], entry["labels"] || {}, memory, cpus, box)
    end
  end
end
