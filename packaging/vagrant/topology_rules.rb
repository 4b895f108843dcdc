require "ipaddr"

module Trellis
  # The rules of trellis-lab for a new cluster. They apply when a VM is created, so that any VM can still be destroyed.
  module TopologyRules
    extend self

    SERVICE_RANGE = "10.96.0.0/16".freeze
    NODE_PREFIX = 24
    # The network of each VM's first interface, which Vagrant uses for SSH.
    PROVIDER_NETWORKS = { virtualbox: "10.0.2.0/24", qemu: "10.0.2.0/24", libvirt: "192.168.121.0/24" }.freeze
    NAME = /\A[a-z0-9]([a-z0-9-]{0,38}[a-z0-9])?\z/
    LABEL_PART = /[A-Za-z0-9]([\w.-]{0,61}[A-Za-z0-9])?/
    DNS_PART = /[a-z0-9]([a-z0-9-]*[a-z0-9])?/
    LABEL = %r{\A((?=[^/]{1,253}/)#{DNS_PART}(\.#{DNS_PART})*/)?#{LABEL_PART}=#{LABEL_PART}?\z}
    UNIT_SECONDS = { "ms" => 0.001, "s" => 1, "m" => 60, "h" => 3600, "d" => 86_400 }.freeze
    DURATION_TERM = /(\d*\.?\d+)(ms|[smhd])/

    def check(provider)
      nodes = Topology.nodes
      count = nodes.count(&:member?)
      refuse "#{count} control-plane nodes; the number must be 1, 3 or 5" unless [1, 3, 5].include?(count)
      check_names(nodes)
      nodes.each { |node| check_node(node) }
      check_ranges(provider)
      check_pod_capacity(nodes.count(&:worker?))
      check_lifetime(Topology["certificate_lifetime"]) if Topology["certificate_lifetime"]
    end

    private

    def refuse(why) = raise(Refused, "topology: #{why}")

    def check_names(nodes)
      invalid = [Trellis.setting("CONTEXT", "vagrant"), *nodes.map(&:name)].grep_v(NAME).first
      refuse "the name #{invalid.inspect} must be 1 to 40 lowercase letters, digits or inner dashes" if invalid
      %i[name address].each do |field|
        shared, = nodes.map(&field).tally.find { |_, count| count > 1 }
        refuse "two nodes share the #{field} #{shared}" if shared
      end
    end

    def check_node(node)
      role = (node.roles - %w[control-plane worker]).first
      refuse "node #{node.name}: unknown role #{role.inspect}" if role
      label = node.labels.map { |key, value| "#{key}=#{value}" }.grep_v(LABEL).first
      refuse "node #{node.name}: invalid label #{label.inspect}" if label
      range = Topology.subnet.to_range
      # The host has the subnet's first address.
      return if IPAddr.new(node.address).to_i.between?(range.first.to_i + 2, range.last.to_i - 1)

      refuse "node #{node.name}: #{node.address} is not a usable address of #{Topology.subnet_text}"
    end

    def check_ranges(provider)
      ranges = {
        "the nodes' subnet" => Topology.subnet_text, "the Pod range" => Topology.pod_cidr,
        "the Service range" => SERVICE_RANGE, "#{provider}'s own network" => PROVIDER_NETWORKS[provider]
      }
      ranges.compact.to_a.combination(2) do |pair|
        one, other = pair.map { |_, text| IPAddr.new(text) }
        refuse pair.map { |range| range.join(" ") }.join(" overlaps ") if one.include?(other) || other.include?(one)
      end
    end

    def check_pod_capacity(workers)
      return if [workers, 1].max <= 2**(NODE_PREFIX - IPAddr.new(Topology.pod_cidr).prefix)

      refuse "the Pod range #{Topology.pod_cidr} is too small for #{workers} nodes; each needs a /#{NODE_PREFIX}"
    end

    def check_lifetime(text)
      terms = text.match?(/\A\d+\z/) ? "#{text}s" : text
      seconds = terms.scan(DURATION_TERM).sum { |number, unit| number.to_f * UNIT_SECONDS[unit] }
      return if terms.gsub(DURATION_TERM, "").empty? && seconds.between?(10, 3650 * UNIT_SECONDS["d"])

      refuse "certificate_lifetime: #{text.inspect} is not a duration from 10s to 3650d"
    end
  end
end
