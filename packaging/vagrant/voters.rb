require "json"

module Trellis
  # Waits until members vote. A new one is first a learner, and until then the loss of another can cost the quorum.
  class Voters
    def self.wait(output, members, names) = names.empty? || new(names).wait(Wait.new(output), members)

    def initialize(names) = @names = names

    def wait(wait, members)
      while (reason = pending(members.wait_for_quorum(wait)))
        if wait.expired?
          raise Refused, "Not every member votes after #{wait.limit} s: #{reason}. " \
                         "The VMs keep running; `vagrant up` waits again."
        end
        wait.pause("the members to vote (#{reason})")
      end
    end

    private

    def pending(machine)
      list = Guest.capture(machine, "#{Guest.cli} cluster members -o json")
      return "the control plane does not answer" unless list

      members = JSON.parse(list)["members"].to_h { |member| [member["name"], member] }
      learner = @names.find { |name| members.dig(name, "role").nil? || members.dig(name, "role") == "learner" }
      return "#{learner} has no vote yet" if learner

      # The leader calls a member a voter as soon as that change is in its own log.
      @promoted_by ||= members.values.filter_map { |member| member["matchedLogIndex"] }.max
      lagging = @names.find { |name| @promoted_by.nil? || members.dig(name, "matchedLogIndex").to_i < @promoted_by }
      "#{lagging} is copying the log" if lagging
    end
  end
end
