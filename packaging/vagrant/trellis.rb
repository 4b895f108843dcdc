# The Vagrantfile's library: shared settings here, and one module in each of the other files.
module Trellis
  # Vagrant prints this error without a backtrace, and does not destroy the new VM.
  class Refused < Vagrant::Errors::VagrantError
    attr_reader :error_message

    def initialize(message)
      @error_message = message
      super()
    end
  end

  CONTAINER_BUILD = "docker build --target vagrant -o target ."

  class << self
    # The Vagrantfile's directory: a checkout or an unpacked release.
    attr_accessor :root

    def setting(name, default) = ENV.fetch("TRELLIS_#{name}", default.to_s)
    def state_dir = File.expand_path(ENV.fetch("VAGRANT_DOTFILE_PATH", File.join(root, ".vagrant")))
    def target_dir = File.expand_path(ENV.fetch("CARGO_TARGET_DIR", "target"), root)
    def timeout_scale = ENV["TRELLIS_PATIENCE"].to_i.clamp(1, 20)
    def now = Process.clock_gettime(Process::CLOCK_MONOTONIC)
  end
end

%w[
  box download enrolment guest helpers host_context members mounts patches preflight providers provisioners readiness
  release startup topology topology_file topology_rules voters wait
].each { |file| require_relative file }
