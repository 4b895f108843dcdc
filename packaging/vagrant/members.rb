module Trellis
  # Reaches the control-plane members from the thread of another VM.
  class Members
    # A file in Vagrant's folder of each VM that is, or was, in the cluster. Vagrant removes it with the VM.
    ENROLLED = "trellis-enrolled"
    WAIT_SECONDS = 600
    # The names of the VMs that the current command starts or provisions.
    STARTING = []
    # Guards STARTING and Vagrant's table of machines.
    LOCK = Mutex.new

    def self.starting(machine) = LOCK.synchronize { STARTING << machine.name.to_s }

    def initialize(env, provider)
      @env, @provider = env, provider
    end

    def marker(node) = @env.local_data_path.join("machines", node.name, @provider.to_s, ENROLLED)
    def enrolled?(node) = marker(node).exist?

    # Unlike Machine#state, this does not lock the machine.
    def state(node) = machine(node).provider.state.id

    # The machine of one of the nodes that can administer the cluster now, or nil.
    def find(nodes)
      machines = nodes.select { |node| may_contact?(node) }.lazy.map { |node| machine(node) }
      machines.find { |machine| responds?(machine) }
    end

    def wait_for(nodes)
      deadline = Trellis.now + WAIT_SECONDS * Trellis.timeout_scale
      until (found = find(nodes))
        raise Refused, "no control-plane node responds: run `vagrant up`" if Trellis.now >= deadline
        sleep 1
      end
      found
    end

    private

    # A VM that is being set up is left to its own thread. Any other may have joined just before an interruption.
    def may_contact?(node) = enrolled?(node) || LOCK.synchronize { !STARTING.include?(node.name) }

    # A new object, because an SSH connection serves one thread.
    def machine(node)
      machine = LOCK.synchronize { @env.machine(node.name.to_sym, @provider, true) }
      # Otherwise `ready?` would replace the VM's key, and race with other threads that do.
      machine.config.ssh.insert_key = false
      machine
    end

    def responds?(machine)
      return false unless machine.provider.state.id == :running && machine.communicate.ready?
      # Its context may have expired, or be from before a CA rotation.
      status = "#{Guest.cli} cluster status || #{Guest.cli} cluster context"
      Guest.capture(machine, "test -e #{Guest::NODE_CONFIG} -a -e #{Guest::CONTEXT} && { #{status}; }")
    end
  end
end
