require "monitor"

module Trellis
  # Changes to Vagrant's own classes.
  module Patches
    # `vagrant up` starts its VMs in one batch. A VM's own trigger cannot wait, because VirtualBox would not start the
    # next member meanwhile, and triggers for a whole command are experimental in Vagrant 2.3.
    module WaitAfterBatch
      def batch(*) = super.tap { Readiness.wait(self) }
    end

    # Machine#state locks the machine's index entry, and fails if another thread holds it. Nodes wait for each other in
    # parallel threads, and Vagrant calls it from many places, so the calls take turns.
    module SerialState
      LOCK = Monitor.new
      def state = LOCK.synchronize { super() }
    end

    Vagrant::Environment.prepend(WaitAfterBatch)
    Vagrant::Machine.prepend(SerialState)
  end
end
