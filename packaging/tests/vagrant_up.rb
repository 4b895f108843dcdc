# vagrant_up.rb VAGRANTFILE CASE: runs the end of `vagrant up` on stand-in machines, and logs their commands to ~/commands.
# CASE is JSON with the successive `answers` of `trellis get nodes`, of which the last one repeats, and lists of nodes:
#   started   brought up by this command      running   up before it
#   halted    off                             silent    its control plane does not answer
#   new       not in the cluster              unmarked  in it, but without the marker
#   bare      without Trellis                 unplugged without its address
#   learner   a member without a vote         lagging   a member that lacks the last log entry
# No VM is in the roster, like those that release 0.7.0 created.
require "fileutils"
require "pathname"
require_relative "vagrant_stand_in"

CASE = JSON.parse(ARGV.shift)
def listed?(name, *lists) = CASE.values_at(*lists).flatten.include?(name.to_s)

# Also its own provider, communicator and UI.
Machine = Struct.new(:name) do
  %i[provider communicate ui].each { |part| define_method(part) { self } }
  def provider_name = :libvirt
  def id = "vm-#{name}"
  def data_dir = Pathname(Dir.home).join(name.to_s).tap(&:mkpath)
  def info(_) = nil
  def test(*, **) = !listed?(name, "new")
  def ready? = true
  def state = Struct.new(:id).new(listed?(name, "started", "running") ? :running : :shutoff)

  def sudo(command, **)
    File.write(File.join(Dir.home, "commands"), "#{name}: #{command}\n", mode: "a")
    output = output_of(command) or return 5
    yield :stdout, output if block_given?
    0
  end

  def output_of(command)
    case command
    when /boot_id/ then "this-boot\n"
    when /cluster status/ then "" unless listed?(name, "new", "silent")
    when /command -v/ then "" unless listed?(name, "bare")
    when /ip -o address/ then listed?(name, "unplugged") ? "" : command
    when /token create/ then "trellis.v1.from-#{name}\n"
    when /\Acat .*config.json/ then JSON.generate(current: "trellis", contexts: { trellis: {} })
    when /get nodes/ then next_nodes
    when /cluster members/ then members
    else ""
    end
  end

  def members
    roles = Trellis::Topology.members.to_h { |node| [node.name, listed?(node.name, "learner") ? "learner" : "follower"] }
    JSON.generate(members: roles.map { |name, role| { name:, role:, matchedLogIndex: listed?(name, "lagging") ? 1 : 2 } })
  end

  def next_nodes
    items = CASE["answers"].size > 1 ? CASE["answers"].shift : CASE["answers"].first
    items && JSON.generate(items: items)
  end
end

class Vagrant::Environment
  def machine(name, *) = Machine.new(name.to_sym)
  def local_data_path = Pathname(Dir.home)
  def ui = self
  def info(text) = puts(text)
  alias warn info
end

$now = 0
def Trellis.now = $now
def sleep(seconds) = $now += seconds
%i[check check_release].each { |name| Trellis::Preflight.define_singleton_method(name) { |*| nil } }

env = Vagrant::Environment.new
nodes = Trellis::Topology.nodes.to_h { |node| [node.name, node] }
nodes.each_key do |name|
  is_marked = listed?(name, "started", "running", "halted") && !listed?(name, "new", "unmarked")
  FileUtils.touch(Trellis::Members.marker(env.machine(name))) if is_marked
end
begin
  env.batch { CASE["started"].each { |name| Trellis::Startup.before_up(env.machine(name), nodes[name]) } }
rescue Vagrant::Errors::VagrantError => error
  abort error.message
end
