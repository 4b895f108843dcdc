require "fileutils"

module Trellis
  # Tracks which VMs are in the cluster, and finds a control-plane member that can administer it.
  class Members
    # A quorum needs VMs that this command does not start.
    class Halted < Refused; end

    # A file in Vagrant's folder of each VM that has finished its enrolment. Vagrant removes it with the VM.
    ENROLLED = "trellis-enrolled".freeze
    # The roster can list a member whose join failed, so running members get this long to show that they have a quorum.
    GRACE_SECONDS = 30

    def self.marker(machine) = machine.data_dir.join(ENROLLED)

    # The machines are those that the current command has started or provisioned.
    def initialize(env, machines)
      @env = env
      @provider = machines.first.provider_name
      @names = machines.map { |machine| machine.name.to_s }
    end

    # Call it before `cluster init` or `join`, which may take effect although the command is interrupted.
    def record(node)
      roster.mkpath
      roster.join(node.name).write(machine(node).id)
    end

    def forget_cluster = FileUtils.rm_rf(roster)
    def cluster_exists? = Topology.nodes.any? { |node| joined?(node) } || !find.nil?

    # The machine of a member that has a quorum. It gives up as soon as waiting cannot help.
    def wait_for_quorum(wait)
      until (found = find)
        require_quorum(wait)
        if wait.expired?
          halted = Topology.members.select { |node| joined?(node) && !running?(node) }
          raise Halted, "The control plane has not answered: run #{up_with(halted)}" if halted.any?

          raise Refused, "The control plane has not answered for #{wait.limit} s. `vagrant up` waits again. " \
                         "To start over, run `vagrant destroy --force`, then `vagrant up`."
        end
        wait.pause("the control plane")
      end
      found
    end

    private

    # A file for each node that has begun to join the current cluster, with its VM's ID. It outlasts the VM.
    def roster = @env.local_data_path.join("trellis-roster")

    # When Vagrant loads a machine whose VM was deleted, it removes the ID and the marker.
    def machine(node) = @env.machine(node.name.to_sym, @provider)

    # Unlike Machine#state, this does not lock the machine.
    def running?(node) = machine(node).provider.state.id == :running
    def reachable?(node) = running?(node) && machine(node).communicate.ready?
    def enrolled?(node) = Members.marker(machine(node)).exist?

    # Whether the node's current VM is in the cluster. One that cannot be asked is if it has begun to join.
    def joined?(node)
      entry = roster.join(node.name)
      return false unless enrolled?(node) || (entry.exist? && entry.read == machine(node).id)

      !reachable?(node) || Guest.node?(machine(node))
    end

    def find
      # A member's context may be missing, expired, or from before a CA rotation.
      status = "test -s #{Guest::CONTEXT} && #{Guest.cli} cluster status || #{Guest.cli} cluster context"
      command = "test -e #{Guest::NODE_CONFIG} && { #{status}; }"
      found = Topology.members.find { |node| reachable?(node) && Guest.capture(machine(node), command) }
      found && machine(found)
    end

    def require_quorum(wait)
      voters = Topology.members.select { |node| enrolled?(node) || roster.join(node.name).exist? }
      survivors = voters.select { |node| joined?(node) }
      running, halted = survivors.partition { |node| running?(node) }
      return if running.size * 2 > voters.size
      raise Halted, "No node can be Ready without a quorum: run #{up_with(halted)}" if halted.any?

      refuse_lost_cluster if running.empty? || wait.elapsed >= GRACE_SECONDS * Trellis.timeout_scale
    end

    def refuse_lost_cluster
      stranded = Topology.nodes.select { |node| joined?(node) }.map(&:name)
      raise Refused, "The lab has no cluster yet: run #{up_with(Topology.members)}" if stranded.empty?

      raise Refused, "The cluster has lost its quorum, because too many control-plane nodes were destroyed. " \
                     "To start a new one, run `vagrant destroy --force #{stranded.join(" ")}`, then `vagrant up`. " \
                     "To keep its data, see docs/lab/vagrant.md."
    end

    def up_with(nodes) = "`vagrant up #{(nodes.map(&:name) | @names).sort.join(" ")}`"
  end
end
