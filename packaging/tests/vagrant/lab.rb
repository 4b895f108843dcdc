require "fileutils"
require "tmpdir"

# Vagrant reads these when it is loaded.
ENV.delete_if { |name, _| name.start_with?("TRELLIS_", "VAGRANT_", "CARGO_TARGET_DIR") }
ENV.update("VAGRANT_CHECKPOINT_DISABLE" => "1", "VAGRANT_NO_PLUGINS" => "1", "VAGRANT_DEFAULT_PROVIDER" => "virtualbox")
require_relative "command"

# A user who runs Vagrant commands in a copy of the Vagrantfile's directory, and follows their advice.
class Lab
  class Failure < StandardError; end

  ROOT = File.expand_path("../../..", __dir__)
  MAX_SILENCE_SECONDS = 25
  # Less than Trellis' timeouts: in the model, a wait that reaches one was in vain from the start.
  MAX_WAIT_SECONDS = 100
  MAX_ADVICE = 8

  # Yields in the directory, which has a release and a box for any number of labs in turn.
  def self.prepare
    Dir.mktmpdir do |home|
      ENV.update("HOME" => home, "VAGRANT_HOME" => home, "TRELLIS_CONFIG" => "#{home}/contexts.json")
      File.write("#{home}/Vagrantfile", 'Vagrant.configure("2") { _1.vm.communicator, _1.vm.guest = "model", :debian }')
      # Vagrant takes the path of a box for a URL.
      Dir.chdir(FileUtils.mkdir_p("#{home}/my%20lab").first)
      write_files
      yield
    end
  end

  def self.write_files
    FileUtils.mkdir_p(%w[packaging target/box])
    FileUtils.cp("#{ROOT}/Vagrantfile", ".")
    FileUtils.cp_r("#{ROOT}/packaging/vagrant", "packaging")
    FileUtils.touch("box.ovf")
    File.write("metadata.json", '{"provider": "virtualbox"}')
    system("tar", "cf", "target/box/virtualbox.box", "metadata.json", "box.ovf", exception: true)
    FileUtils.mkdir("release")
    File.write("release/ARCH", "x86_64 Linux, statically linked")
    system("tar", "czf", "release.tar.gz", "release", exception: true)
  end

  attr_reader :world, :names, :log

  def initialize(control_planes, workers, subnet: "192.168.56.0/24")
    # With TRELLIS_EMULATE, the VMs are x86_64 on any host.
    ENV.update("TRELLIS_CONTROL_PLANES" => control_planes.to_s, "TRELLIS_WORKERS" => workers.to_s,
               "TRELLIS_SUBNET" => subnet, "TRELLIS_DIST" => "release.tar.gz", "TRELLIS_EMULATE" => "1")
    FileUtils.rm_rf([".vagrant", ENV.fetch("TRELLIS_CONFIG"), "#{Dir.home}/data/machine-index"])
    @world = World.new
    @names = (1..(control_planes + workers)).map { |number| "n#{number}" }
    @log = []
  end

  def check(condition, message)
    raise Failure, message unless condition
  end

  def vagrant(line, fault = nil)
    started = world.now
    result = Command.run(world, line.split, fault)
    @world = result.world
    log << "$ vagrant #{line}#{"    # #{fault}" if fault}" << result.output.lines.last(6).join.gsub(/^/, "    ")
    check(world.violations.empty?, world.violations.join("; "))
    check(result.silence <= MAX_SILENCE_SECONDS, "it was silent for #{result.silence} s")
    check(world.now - started <= MAX_WAIT_SECONDS, "it waited for #{world.now - started} s")
    check(result.success || fault&.kind == :kill || advice(result).any?, "it failed without advice")
    result
  end

  def delete_in_virtualbox(name)
    log << "# #{name} is deleted in VirtualBox"
    world.vms.delete(world.vm_named(name)&.id)
  end

  # Runs the command, and whatever it advises, until its nodes are Ready.
  def converge(line = "up")
    commands = [line]
    MAX_ADVICE.times do
      result = nil
      commands.each { |command| break unless (result = follow(command)).success }
      commands = advice(result)
      return check_ready(line.split.drop(1)) if commands.empty?
    end
    raise Failure, "the advice does not end"
  end

  private

  def advice(result) = result.output.scan(/`vagrant ([^`]+)`/).flatten.grep(/\A(up|halt|destroy|reload|provision n)/)

  def follow(command)
    clusters = command.start_with?("destroy") ? world.clusters : []
    check(clusters.none? { |cluster| world.recoverable?(cluster) }, "the advice destroys a working cluster")
    vagrant(command)
  end

  def check_ready(named)
    (named.empty? ? names : named).each { |name| check(world.ready?(world.vm_named(name)), "#{name} is not Ready") }
    return unless named.empty?

    context = JSON.load_file(ENV.fetch("TRELLIS_CONFIG")).dig("contexts", "vagrant", "ca")
    check(world.clusters.map(&:id) == [context], "the host's context is not for the cluster")
  end
end
