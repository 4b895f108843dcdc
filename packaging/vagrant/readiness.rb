require "json"

module Trellis
  # Waits at the end of `vagrant up` until the Nodes of the VMs that it has started are Ready, and their members vote.
  module Readiness
    extend self

    def wait(output, members, machines)
      # A VM without the worker role has no Node.
      workers = Topology.nodes.select(&:worker?).map(&:name)
      nodes = machines.select { |machine| workers.include?(machine.name.to_s) }
      poll(output, members, nodes.sort_by(&:name).to_h { |machine| [machine.name.to_s, boot_id(machine)] }) if nodes.any?
      Voters.wait(output, members, Topology.members.map(&:name) & machines.map { |machine| machine.name.to_s })
    rescue Members::Halted => e
      # Not an error, because the members of a halted cluster may be started one by one.
      output.warn(e.message)
    end

    private

    def boot_id(machine) = Guest.capture(machine, "cat /proc/sys/kernel/random/boot_id").to_s.strip

    def poll(output, members, boot_ids)
      wait = Wait.new(output)
      output.info("Checking the nodes")
      until (reasons = pending(members.wait_for_quorum(wait), boot_ids)).empty?
        waiting = reasons.map { |name, why| "#{name} (#{why})" }.join(", ")
        if wait.expired?
          raise Refused, "Not Ready after #{wait.limit} s: #{waiting}. The VMs keep running; `vagrant up` waits again. " \
                         "To replace them, run `vagrant destroy --force #{reasons.keys.join(" ")}`, then `vagrant up`."
        end
        wait.pause(waiting)
      end
      output.info("Ready: #{boot_ids.keys.join(", ")}")
    end

    # The reason for each node that is not Ready.
    def pending(member, boot_ids)
      list = Guest.capture(member, "#{Guest.cli} get nodes -o json")
      return boot_ids.transform_values { "the control plane does not answer" } unless list

      objects = JSON.parse(list)["items"].to_h { |object| [object.dig("metadata", "name"), object] }
      boot_ids.to_h { |name, boot_id| [name, unready(objects[name], boot_id)] }.compact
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
