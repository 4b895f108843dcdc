require "json"

module Trellis
  # Waits at the end of `vagrant up` until the Nodes of the VMs that it has started are Ready.
  module Readiness
    extend self

    WAIT_SECONDS = 120
    EXPECTED = Queue.new

    def expect(machine) = EXPECTED << machine

    def wait(env)
      # A VM without the worker role has no Node.
      workers = Topology.nodes.select(&:worker?).map(&:name)
      machines = Array.new(EXPECTED.size) { EXPECTED.pop }.select { |machine| workers.include?(machine.name.to_s) }
      return if machines.empty?
      members = Members.new(env, machines.first.provider_name)
      needed = needed_for_quorum(members)
      return env.ui.warn("No node can be Ready without a quorum: run `vagrant up #{needed.join(" ")}`") if needed.any?
      poll(env.ui, members, machines.sort_by(&:name).to_h { |machine| [machine.name.to_s, boot_id(machine)] })
    end

    private

    def boot_id(machine) = Guest.capture(machine, "cat /proc/sys/kernel/random/boot_id").to_s.strip

    # The halted members, if the others have no quorum.
    def needed_for_quorum(members)
      states = Topology.members.to_h { |node| [node.name, members.state(node)] }
      created = states.reject { |_, state| state == :not_created }
      halted = created.reject { |_, state| state == :running }.keys
      halted.size * 2 >= created.size ? halted : []
    end

    def poll(ui, members, boot_ids)
      limit = WAIT_SECONDS * Trellis.timeout_scale
      deadline, reported = Trellis.now + limit, nil
      until (waiting = pending(members, boot_ids).join(", ")).empty?
        if Trellis.now >= deadline
          raise Refused, "Not Ready after #{limit} s: #{waiting}. The VMs keep running; `vagrant up` waits again."
        end
        ui.info("Waiting for #{waiting}") unless waiting == reported
        reported = waiting
        sleep 2
      end
      ui.info("Ready: #{boot_ids.keys.join(", ")}")
    end

    # The nodes that are not Ready, each with the reason.
    def pending(members, boot_ids)
      member = members.find(Topology.members)
      list = member && Guest.capture(member, "#{Guest.cli} get nodes -o json")
      return ["#{boot_ids.keys.join(", ")} (the control plane does not answer)"] unless list
      objects = JSON.parse(list)["items"].to_h { |object| [object.dig("metadata", "name"), object] }
      boot_ids.filter_map { |name, boot_id| (why = unready(objects[name], boot_id)) && "#{name} (#{why})" }
    end

    # Why a Node is not Ready, or nil. After a halt of the whole cluster, its status is still that of the previous boot.
    def unready(object, boot_id)
      return "not registered" unless object
      return "no status since its boot" unless object.dig("status", "nodeInfo", "bootID") == boot_id
      ready = (object.dig("status", "conditions") || []).find { |condition| condition["type"] == "Ready" } || {}
      (ready["message"] || "not Ready").gsub(/[[:cntrl:]]/, " ") unless ready["status"] == "True"
    end
  end
end
