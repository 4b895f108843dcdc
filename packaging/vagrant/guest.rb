module Trellis
  # The system inside a VM, and commands on it.
  module Guest
    extend self

    # The administrator's context on a control-plane member.
    CONTEXT = "/root/.config/trellis/config.json"
    # Exists on a machine that is in a cluster.
    NODE_CONFIG = "/etc/trellis/node.json"

    # VMs have the host's architecture, unless they are emulated.
    def architecture
      return "x86_64" if ENV["TRELLIS_EMULATE"]
      cpu = RbConfig::CONFIG["host_cpu"]
      { "x64" => "x86_64", "amd64" => "x86_64", "arm64" => "aarch64" }.fetch(cpu, cpu)
    end

    def arm64? = architecture == "aarch64"

    def cli = ENV["TRELLIS_PATIENCE"] ? "TRELLIS_PATIENCE=#{ENV["TRELLIS_PATIENCE"]} trellis" : "trellis"

    def node?(machine) = machine.communicate.test("test -e #{NODE_CONFIG}", sudo: true)

    # Runs a command as root and returns its output, or nil if it fails.
    def capture(machine, command)
      output = +""
      code = machine.communicate.sudo(command, error_check: false) { |stream, data| output << data if stream == :stdout }
      output if code.zero?
    end
  end
end
