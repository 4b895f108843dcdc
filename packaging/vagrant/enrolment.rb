require "fileutils"
require "json"

module Trellis
  # Makes an installed VM a node of the cluster. It is safe to repeat.
  class Enrolment
    def initialize(env, machine)
      @machine = machine
      @node = Topology.nodes.find { |node| node.name.to_sym == machine.name }
      @members = Members.new(env, machine.provider_name)
      @other_members = Topology.members - [@node]
    end

    def run
      if !@machine.communicate.test("test -e #{Guest::NODE_CONFIG}", sudo: true)
        creates_cluster? ? init : join
      elsif @node.member? && !@members.enrolled?(@node)
        finish_interrupted
      end
      FileUtils.touch(@members.marker(@node))
    end

    private

    def first? = @node == Topology.nodes.first
    def endpoints = Topology.members.map { |member| "https://#{member.address}:6443" }

    # A control plane that has just started, or is busy, may fail the first attempts.
    def with_retries(command) = "#{command} || { sleep 5; #{command}; } || { sleep 15; #{command}; }"

    # A recreated first node joins the cluster of the others, even if none of them responds yet.
    def creates_cluster?
      return false if !first? || @members.find(@other_members)
      enrolled = @other_members.select { |member| @members.enrolled?(member) }
      # A VM with its own marker is not new: its node was reset.
      return true if enrolled.empty? || @members.enrolled?(@node)
      start = "`vagrant up #{enrolled.map(&:name).join(" ")}`"
      if enrolled.none? { |member| %i[running inaccessible starting].include?(@members.state(member)) }
        raise Refused, "#{@node.name} is new, and its cluster is halted: start the other members first: #{start}, then `vagrant up`"
      end
      @machine.ui.info("waiting to join the existing cluster; if its members are halted, run #{start}")
      false
    end

    def node_flags
      labels = @node.labels.map { |key, value| "--labels #{key}=#{value}" }
      registries = Array(Topology["insecure_registries"]).map { |registry| "--insecure-registries #{registry}" }
      ["--node-name #{@node.name}", "--advertise-address #{@node.address}", *labels, *registries]
    end

    def init
      flags = node_flags
      flags << "--role control-plane" unless @node.worker?
      flags << "--pod-cidr #{Topology["pod_cidr"]}" if Topology["pod_cidr"]
      flags << "--certificate-lifetime #{Topology["certificate_lifetime"]}" if Topology["certificate_lifetime"]
      @machine.communicate.sudo("#{Guest.cli} cluster init --name trellis #{flags.join(" ")}")
      add_host_context
    end

    def join
      member = @members.wait_for(@other_members)
      # An earlier VM of this name was destroyed, and will not return.
      Guest.capture(member, "#{Guest.cli} cluster remove #{@node.name}")
      Guest.capture(member, "#{Guest.cli} delete node #{@node.name}")
      flags = @other_members.map { |other| "--server #{other.address}" } + node_flags
      flags << "--control-plane" if @node.member?
      flags << "--no-worker" unless @node.worker?
      @machine.communicate.sudo(with_retries("#{Guest.cli} cluster join --token #{token(member)} #{flags.join(" ")}"))
      copy_context(member) if @node.member?
    end

    # Without a quorum it only warns, so that Vagrant goes on to start the other members.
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
      output.to_s[/trellis\.v1\.\S+/] or raise Refused, "#{member.name} could not create a join token"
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
      path = ENV["TRELLIS_CONFIG"] || File.join(Dir.home, ".config/trellis/config.json")
      name = Trellis.setting("CONTEXT", "vagrant")
      guest = read_contexts(@machine)
      host = File.exist?(path) ? JSON.parse(File.read(path)) : { "version" => 1, "contexts" => {} }
      host["contexts"][name] = guest["contexts"].fetch(guest["current"])
      host["current"] = name
      FileUtils.mkdir_p(File.dirname(path))
      File.write(path, JSON.pretty_generate(host), perm: 0o600)
      @machine.ui.info("context #{name} is current on this machine: try `trellis get nodes`")
    end
  end
end
