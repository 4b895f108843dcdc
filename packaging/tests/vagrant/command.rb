require "stringio"
require "vagrant"
require_relative "world"

# One command of the real Vagrant, in a child process whose VBoxManage and SSH are a World.
class Command
  # `kind` happens around the `nth` call of VBoxManage or of a guest that contains `text`. The kinds are
  # :ctrl_c, :kill (a second Ctrl-C), :disconnect, :timeout (of a slow boot) and :hang (of an endless one).
  Fault = Struct.new(:kind, :text, :nth, :after) do
    def to_s = "#{kind} #{after ? "after" : "before"} #{text} ##{nth}"
  end
  # `silence` is the longest time without output, and `loaded` lists the files of Vagrant that were required.
  Result = Struct.new(:world, :success, :output, :silence, :loaded)

  class << self
    attr_accessor :current

    def run(world, arguments, fault)
      reader, writer = IO.pipe
      pid = fork { (self.current = new(world, fault, writer)).execute(arguments) }
      writer.close
      result = Marshal.load(reader.read) # rubocop:disable Security/MarshalLoad
      reader.close
      Process.wait(pid)
      # Later children need not load them again.
      result.loaded.each { |file| require file }
      result
    end
  end

  attr_reader :world

  def initialize(world, fault, pipe)
    @world = world
    @fault = fault
    @pipe = pipe
    @matches = 0
    @output = StringIO.new
    @silence = 0
  end

  def execute(arguments)
    $stdout = $stderr = @output
    ARGV.replace(arguments)
    finish(Vagrant::Environment.new(ui_class: Vagrant::UI::Basic).cli(arguments).zero?)
  rescue Vagrant::Errors::VagrantError => e
    @output.puts(e.message)
    world.violations << "Vagrant failed without a fault: #{e.class}" unless @fault || e.is_a?(Trellis::Refused)
    finish(false)
  rescue Exception => e # rubocop:disable Lint/RescueException
    world.violations << "Vagrant crashed: #{e.full_message(highlight: false)}"
    finish(false)
  end

  def wait(seconds)
    @quiet_since = world.now unless @output.size == @printed
    @printed = @output.size
    world.now += seconds
    @silence = [@silence, world.now - @quiet_since].max
  end

  def call(text, vm = nil)
    return yield unless @fault && text.include?(@fault.text) && (@matches += 1) == @fault.nth
    return yield.tap { inject(vm) } if @fault.after

    inject(vm)
    yield
  end

  private

  def inject(vm)
    case @fault.kind
    when :kill then finish(false)
    when :disconnect then raise Vagrant::Errors::SSHDisconnected
    when :ctrl_c
      Process.kill("INT", Process.pid)
      Kernel.sleep(0.05)
    else
      vm.hung = @fault.kind == :hang
      throw :boot_timeout, false
    end
  end

  def finish(success)
    loaded = $LOADED_FEATURES.select { |file| file.start_with?(Vagrant.source_root.to_s) }
    @pipe.write(Marshal.dump(Result.new(world, success, @output.string, @silence, loaded)))
    exit!
  end
end

# The stand-in for SSH.
class Guest < Vagrant.plugin("2", :communicator)
  def initialize(machine)
    super
    @machine = machine
  end

  def ready? = !vm.nil? && vm.ssh?
  def test(command, _ = nil) = execute(command, error_check: false).zero?
  def sudo(...) = execute(...)

  def wait_for_ready(timeout)
    POLLED.pop if timeout == @machine.config.vm.boot_timeout
    catch(:boot_timeout) { Command.current.call("boot wait", vm) { ready? } }
  end

  def upload(from, to)
    call("upload #{to}") { vm.files[to] = to.end_with?(".gz") ? "" : File.read(from) }
  end

  def execute(command, options = nil)
    output = call(command) { Command.current.world.shell(vm, command) }
    yield :stdout, output if output && block_given?
    return output ? 0 : 1 if output || options&.[](:error_check) == false

    raise Vagrant::Errors::VagrantError.new(_key: :ssh_bad_exit_status, command:, stdout: "", stderr: "")
  end

  private

  def vm = Command.current.world.vms[@machine.id]&.tap { |vm| vm.name = @machine.name.to_s }

  def call(text, &)
    raise Vagrant::Errors::SSHNotReady unless ready?

    Command.current.call(text, &)
  end
end

# Registers the stand-in for SSH.
class GuestPlugin < Vagrant.plugin("2")
  name "model"
  communicator("model") { Guest }
end

# The stand-in for VBoxManage.
module VBoxManage
  def execute(program, *arguments, &)
    return super unless program == "VBoxManage"

    words = arguments.grep(String)
    output = Command.current.call(words.first) { Command.current.world.vboxmanage(*words) }
    Vagrant::Util::Subprocess::Result.new(output ? 0 : 1, output.to_s.dup, output ? "" : "VBOX_E_OBJECT_NOT_FOUND")
  end
end
Vagrant::Util::Subprocess.singleton_class.prepend(VBoxManage)

# No port is forwarded, so none of this machine's is probed.
module FreePorts
  def port_check(*) = false
end
Vagrant::Action::Builtin::HandleForwardedPortCollisions.prepend(FreePorts)

# Trellis waits on the model's clock, and Vagrant's polling is quick.
module Clock
  def now = Command.current.world.now
end
Object.const_set(:Trellis, Module.new).singleton_class.prepend(Clock)

# During a boot, a thread of Vagrant polls the VM's state. It must have polled once, and be idle when Vagrant kills it.
POLLED = Queue.new

def sleep(seconds)
  origin = caller_locations(1, 1).first
  return Command.current.wait(seconds) if origin.path.include?("packaging/vagrant/")
  return Kernel.sleep(seconds) unless origin.path.start_with?(Vagrant.source_root.to_s)

  is_poller = origin.path.end_with?("wait_for_communicator.rb") && origin.label.start_with?("block")
  return Kernel.sleep(0.002) unless is_poller

  POLLED << true
  Kernel.sleep
end

# Otherwise each child would parse Vagrant's messages again.
I18n.t("vagrant.boot_waiting")

# Vagrant spends half of its time creating loggers, which are all turned off.
module OneLogger
  def new(*) = @new ||= super
end
Log4r::Logger.singleton_class.prepend(OneLogger)
