module Trellis
  # Changes to Vagrant's own classes.
  module Patches
    # `vagrant up` starts its VMs in one batch. Triggers for a whole command are experimental in Vagrant 2.3.
    module FinishUp
      def batch(*) = Startup.around_batch(self) { super }
    end

    Vagrant::Environment.prepend(FinishUp)
  end
end
