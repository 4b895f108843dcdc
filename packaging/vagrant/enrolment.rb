require "json"
require "shellwords"

module Trellis
  # Makes an installed VM a node of the cluster. It is safe to repeat.
  class Enrolment
    def initialize(machine, members)
      @machine = machine
      @node = Topology.nodes.find { |node| node.name.to_sym == machine.name }
      @members = members
    end

    def run
      marker = Members.marker(@machine)
      check_role(marker)
      if !Guest.node?(@machine)
        check_guest
        # A recreated first node joins the cluster of the others, even if none of them responds.
        first? && !@members.cluster_exists? ? init : join
      elsif @node.member? && (!marker.exist? || (first? && !HostContext.exist?))
        finish_interrupted
      end
      @members.record(@node)
      marker.write(role) unless marker.exist?
    end

    private

    def first? = @node == Topology.nodes.first
    def role = @node.member? ? "control-plane node" : "worker"
    def endpoints = Topology.members.map { |member| "https://#{member.address}:6443" }

    # A control plane that has just started, or is busy, may fail the first attempts.
    def with_retries(command) = "#{command} || { sleep 5; #{command}; } || { sleep 15; #{command}; }"

    # The markers of release 0.7.0 are empty.
    def check_role(marker)
      return if !marker.size? || marker.read == role

      raise Refused, "#{@node.name} joined as a #{marker.read}, and cannot become a #{role}. Restore the topology. " \
                     "To start over without the cluster's data, run `vagrant destroy --force`, then `vagrant up`."
    end

    def check_guest
      name = @node.name
      unless Guest.capture(@machine, "command -v trellis")
        raise Refused, "Trellis is not installed on #{name}: run `vagrant provision #{name}`, then `vagrant up`"
      end
      return if Guest.capture(@machine, "ip -o address show to #{@node.address}").to_s.include?(@node.address)

      # Vagrant configures the network at the end of a boot; with libvirt, only of the first.
      repair = @machine.provider_name == :virtualbox ? "reload" : "destroy --force"
      raise Refused, "#{name} lacks its address #{@node.address}, as after an interrupted boot: " \
                     "run `vagrant #{repair} #{name}`, then `vagrant up`"
    end

    def node_flags
      labels = @node.labels.map { |key, value| "--labels #{key}=#{value}" }
      registries = Array(Topology["insecure_registries"]).map { |registry| "--insecure-registries #{registry.shellescape}" }
      ["--node-name #{@node.name}", "--advertise-address #{@node.address}", *labels, *registries]
    end

    def init
      @machine.ui.info("Creating the cluster")
      @members.forget_cluster
      Helpers.remove
      @members.record(@node)
      flags = node_flags
      flags << "--role control-plane" unless @node.worker?
      flags.concat(Topology.range_flags)
      flags << "--certificate-lifetime #{Topology["certificate_lifetime"]}" if Topology["certificate_lifetime"]
      @machine.communicate.sudo("#{Guest.cli} cluster init --name trellis #{flags.join(" ")}")
      add_host_context
    end

    def join
      @machine.ui.info("Joining the cluster")
      member = @members.wait_for_quorum(Wait.new(@machine.ui))
      # An earlier VM of this name was destroyed, and will not return.
      Guest.capture(member, "#{Guest.cli} cluster remove #{@node.name}")
      Guest.capture(member, "#{Guest.cli} delete node #{@node.name}")
      flags = (Topology.members - [@node]).map { |other| "--server #{other.address}" } + node_flags
      flags << "--control-plane" if @node.member?
      flags << "--no-worker" unless @node.worker?
      command = "#{Guest.cli} cluster join --token #{token(member)} #{flags.join(" ")}"
      @members.record(@node)
      @machine.communicate.sudo(with_retries(command))
      copy_context(member) if @node.member?
      add_host_context if first?
    end

    # Without a quorum it only warns, so that the other nodes are enrolled.
    def finish_interrupted
      if !Guest.capture(@machine, "test -s #{Guest::CONTEXT} || #{Guest.cli} cluster context")
        @machine.ui.warn("this member has no administrator's context: run `sudo trellis cluster context` on it")
      elsif first?
        add_host_context
      end
    end

    def token(member)
      create = "#{Guest.cli} cluster token create --ttl 15m#{" --control-plane" if @node.member?}"
      output = Guest.capture(member, with_retries(create))
      output.to_s[/trellis\.v1\.\S+/] or raise Refused, "#{member.name} could not create a join token. #{Startup::RETRY}"
    end

    # A member's context file, with the addresses of all members.
    def read_contexts(member)
      file = JSON.parse(Guest.capture(member, "cat #{Guest::CONTEXT}"))
      file["contexts"].each_value { |context| context["endpoints"] = endpoints }
      file
    end

    # Any member can then create tokens. The file is synced, because a power cut may follow.
    def copy_context(member)
      encoded = [JSON.pretty_generate(read_contexts(member))].pack("m0")
      write = "echo #{encoded} | base64 -d | install -m 600 /dev/stdin #{Guest::CONTEXT}"
      @machine.communicate.sudo("install -d -m 700 #{File.dirname(Guest::CONTEXT)} && #{write} && sync")
    end

    def add_host_context
      guest = read_contexts(@machine)
      HostContext.write(guest["contexts"].fetch(guest["current"]))
      @machine.ui.info("context #{HostContext.name} is current on this machine: try `trellis get nodes`")
    end
  end
end
