# vagrant_up.rb VAGRANTFILE CASE: runs the end of `vagrant up` on stand-in machines, and logs their commands to ~/commands.
# CASE is JSON with the successive `answers` of `trellis get nodes`, of which the last one repeats, and lists of nodes:
#   started   brought up by this command      booting   likewise, but still in their own threads
#   running   up before it                    halted    off
#   new       not in the cluster              unmarked  in it, but without the marker
require "fileutils"
require "pathname"
require_relative "vagrant_stand_in"

CASE = JSON.parse(ARGV.shift)
def listed?(name, *lists) = CASE.values_at(*lists).flatten.include?(name.to_s)

# Also its own provider, state, communicator, configuration and UI.
Machine = Struct.new(:name, :insert_key) do
  %i[provider state communicate config ssh ui].each { |part| define_method(part) { self } }
  def provider_name = :libvirt
  def info(_) = nil
  def test(*, **) = !listed?(name, "new")

  def ready?
    abort "#{name} was contacted while it boots" if listed?(name, "booting")
    abort "another thread could replace the key of #{name}" if insert_key
    true
  end

  def id
    return :shutoff if listed?(name, "halted")
    listed?(name, "started", "booting", "running") ? :running : :not_created
  end

  def sudo(command, **)
    File.write(File.join(Dir.home, "commands"), "#{name}: #{command}\n", mode: "a")
    output = output_of(command) or return 5
    yield :stdout, output if block_given?
    0
  end

  def output_of(command)
    case command
    when /boot_id/ then "this-boot\n"
    when /token create/ then "trellis.v1.from-#{name}\n"
    when /\Acat .*config.json/ then JSON.generate(current: "trellis", contexts: { trellis: {} })
    when /get nodes/
      items = CASE["answers"].size > 1 ? CASE["answers"].shift : CASE["answers"].first
      items && JSON.generate(items: items)
    else ""
    end
  end
end

class Vagrant::Environment
  def machine(name, *) = Machine.new(name.to_sym, true)
  def local_data_path = Pathname(Dir.home)
  def ui = self
  def info(text) = puts(text)
  alias warn info
end

$now = 0
def Trellis.now = $now
def sleep(seconds) = $now += seconds

env = Vagrant::Environment.new
Trellis::Topology.nodes.each do |node|
  machine = env.machine(node.name)
  marker = Trellis::Members.new(env, :libvirt).marker(node)
  marker.dirname.mkpath
  FileUtils.touch(marker) unless machine.id == :not_created || listed?(node.name, "new", "unmarked", "booting")
  Trellis::Members.starting(machine) if listed?(node.name, "started", "booting")
end
begin
  env.batch { CASE["started"].each { |name| Vagrant.calls_of(:ruby).last.block.call(env, env.machine(name)) } }
rescue Vagrant::Errors::VagrantError => error
  abort error.message
end
