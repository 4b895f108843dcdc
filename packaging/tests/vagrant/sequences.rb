# sequences.rb [NAME | SEED | FIRST-LAST]...: checks that `vagrant up` finishes, or says what to run, from any state.
# It runs the real Vagrant against a model of VirtualBox and the guests. VERBOSE=1 also prints the sequences that pass.
require_relative "lab"

Fault = Command::Fault

# Sequences that each lead to one kind of advice or repair.
module Named
  extend self

  def boot_timeout
    lab = yield(1, 0, subnet: "192.168.60.0/22")
    lab.vagrant("up", Fault.new(:hang, "boot wait", 1))
    lab.converge
    lab.check(lab.world.vm_named("n1").address == "192.168.60.11/22", "n1 lacks the subnet's prefix")
  end

  def broken_upload
    lab = yield(1, 1)
    lab.vagrant("up", Fault.new(:disconnect, "upload /tmp/trellis", 2))
    lab.check(lab.vagrant("up").success, "the second attempt failed")
    lab.vagrant("halt n1")
    lab.check(lab.vagrant("provision").output.include?("n2: Running provisioner"), "n2 was not provisioned")
    ENV["TRELLIS_DIST"] = "missing.tar.gz"
    lab.converge
  end

  def worker_first = yield(1, 1).converge("up n2")

  def changed_role
    lab = yield(1, 1)
    lab.converge
    ENV["TRELLIS_CONTROL_PLANES"] = "3"
    lab.check(lab.vagrant("up").output.include?("n2 joined as a worker"), "n2 counts as a member")
  end

  def lost_context
    lab = yield(1, 0)
    lab.converge
    File.write(ENV.fetch("TRELLIS_CONFIG"), '{"key": "private"')
    output = lab.vagrant("up").output
    lab.check(output.include?("repair or move it") && !output.include?("private"), "the file is quoted, or not named")
    File.delete(ENV.fetch("TRELLIS_CONFIG"))
    lab.converge
  end

  def replaced_member
    lab = yield(3, 0)
    lab.converge
    lab.vagrant("halt")
    lab.delete_in_virtualbox("n1")
    lab.check(lab.vagrant("up").success, "n1 did not join the members that start after it")
    %w[n2 n3].each { |name| lab.delete_in_virtualbox(name) }
    lab.converge
  end
end

# Random commands and failures.
class Seeded
  SIZES = [[1, 1], [1, 2], [3, 0], [3, 1], [3, 1], [5, 0]].freeze
  GUEST_CALLS = [
    "restart systemd-networkd", "upload /tmp/trellis", "chmod +x '/tmp/vagrant-shell", "cluster init", "cluster remove",
    "token create", "cluster join", "base64 -d", "cat /root", "get nodes"
  ].freeze
  HOST_CALLS = ["clonevm", "startvm", "boot wait"].freeze
  CALLS_OF_KIND = { disconnect: GUEST_CALLS, timeout: ["boot wait"], hang: ["boot wait"] }.freeze

  def initialize(seed) = @random = Random.new(seed)

  def run
    @lab = yield(*pick(SIZES))
    @lab.vagrant("up", pick([nil, fault]))
    @random.rand(2..5).times { step }
    @lab.converge("up #{some}") if @random.rand(2).zero?
    @lab.converge
  end

  private

  def pick(choices) = choices.sample(random: @random)
  def some = @lab.names.sample(@random.rand(1..2), random: @random).join(" ")

  def fault
    kind = pick(%i[ctrl_c kill disconnect timeout hang])
    calls = CALLS_OF_KIND.fetch(kind, GUEST_CALLS + HOST_CALLS)
    Fault.new(kind, pick(calls), pick([1, 1, 2, 3]), pick([true, false]))
  end

  def step
    case @random.rand(8)
    when 0..2 then @lab.vagrant("up #{pick([some, ""])}", pick([nil, fault, fault]))
    when 3, 4 then @lab.vagrant("#{pick(["halt", "halt --force"])} #{pick([some, ""])}")
    when 5, 6 then @lab.vagrant("destroy --force #{some}")
    else @lab.delete_in_virtualbox(pick(@lab.names))
    end
  end
end

def passes?(sequence)
  lab = nil
  create = ->(*size, **options) { lab = Lab.new(*size, **options) }
  sequence.is_a?(Integer) ? Seeded.new(sequence).run(&create) : Named.public_send(sequence, &create)
  puts lab.log if ENV["VERBOSE"]
  puts "sequence #{sequence}: ok"
  true
rescue Lab::Failure => e
  puts lab.log, "sequence #{sequence}: FAILED: #{e.message}"
  false
end

$stdout.sync = true
sequences = ARGV.flat_map do |word|
  seeds = word.match(/\A(\d+)(?:-(\d+))?\z/)
  next (seeds[1].to_i..(seeds[2] || seeds[1]).to_i).to_a if seeds

  word == "named" ? Named.instance_methods.sort : word.to_sym
end
abort "usage: sequences.rb [named | NAME | SEED | FIRST-LAST]..." if sequences.empty?
failed = Lab.prepare { sequences.reject { |sequence| passes?(sequence) } }
abort "failed: #{failed.join(" ")}" if failed.any?
