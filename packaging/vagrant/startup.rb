require "fileutils"

module Trellis
  # What `vagrant up` and `vagrant provision` do before and after Vagrant's own steps.
  #
  # VirtualBox starts one VM at a time, so a VM's trigger cannot wait for another. Nodes join after all have started.
  module Startup
    extend self

    RETRY = "`vagrant up` continues from here.".freeze

    # The machines of the current `vagrant up`.
    @started = []

    def before_up(machine, node)
      @started << machine
      is_enrolled = Members.marker(machine).exist?
      Preflight.check(machine, node)
      Preflight.check_release(machine, node.box) if !is_enrolled || ARGV.any?(/\A--provision/)
      require_ssh(machine) if running?(machine)
      # Vagrant writes this file before the provisioners run, and then skips them even if they failed.
      FileUtils.rm_f(machine.data_dir.join("action_provision")) unless is_enrolled
    end

    # Runs around each of Vagrant's batches, which other commands than `up` use too.
    def around_batch(env)
      yield.tap { @started.any? ? finish_up(env) : Helpers.remove_if_destroyed }
    rescue Interrupt
      raise Refused, "Interrupted. #{RETRY if @started.any?}"
    rescue Vagrant::Errors::VagrantError => e
      env.ui.warn("The error below has stopped Vagrant. #{RETRY}") if @started.any? && !e.is_a?(Refused)
      raise
    end

    # `vagrant provision` runs its triggers also for a VM that it skips.
    def before_provision(machine, node)
      Preflight.check_release(machine, node.box) if running?(machine)
    end

    def after_provision(env, machine)
      Enrolment.new(machine, Members.new(env, [machine])).run if running?(machine)
    end

    private

    def running?(machine) = machine.provider.state.id == :running

    def finish_up(env)
      members = Members.new(env, @started)
      join_order = (Topology.members | Topology.nodes).map(&:name)
      machines = @started.sort_by { |machine| join_order.index(machine.name.to_s) }
      machines.each { |machine| Enrolment.new(machine, members).run }
      Readiness.wait(env.ui, members, machines)
      Helpers.resume
    end

    # Vagrant does not wait for a VM that was already running, even if its boot never ended.
    def require_ssh(machine)
      return if machine.communicate.ready?

      machine.ui.info("Waiting for SSH")
      return if machine.communicate.wait_for_ready(Wait::SECONDS * Trellis.timeout_scale)

      raise Refused, "#{machine.name} does not answer over SSH: " \
                     "run `vagrant halt --force #{machine.name}`, then `vagrant up`"
    end
  end
end
