require "open3"

module Trellis
  # The host's background processes for network disks and `expose`. `trellis-lab --vagrant` starts them, and is called
  # back when VMs start or are destroyed without it.
  module Helpers
    extend self

    def resume = run("resume-helpers", "start the lab's network disks and published ports")
    def remove = run("remove-helpers", "remove the lab's network disks and published ports")

    def remove_if_destroyed
      remove if Dir.glob("machines/*/*/id", base: Trellis.state_dir).empty?
    end

    private

    # It has the path of trellis-lab, and exists only in a lab that has had helpers.
    def marker = File.join(Trellis.state_dir, "trellis-helpers")

    def run(subcommand, purpose)
      return unless File.exist?(marker)

      recorded = File.read(marker)
      program = File.executable?(recorded) ? recorded : "trellis-lab"
      arguments = ["--vagrant", "--vagrant-dir", Trellis.root, subcommand]
      output, status = Open3.capture2e(program, *arguments, stdin_data: "")
      raise Refused, "Cannot #{purpose}: #{output}" unless status.success?

      warn output unless output.empty?
    rescue SystemCallError => e
      raise Refused, "Cannot #{purpose}: #{e.message}. Put trellis-lab on the PATH, and repeat the command."
    end
  end
end
