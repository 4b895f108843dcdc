require "json"

# A model of VirtualBox, its guests and their clusters, on a clock that only Trellis' waits advance.
class World
  # How long a node's daemons take to answer after a boot or an enrolment.
  START_SECONDS = 5

  Vm = Struct.new(:id, :name, :state, :boot_id, :up_at, :hung, :address, :files, :installed, :cluster, :context) do
    def running? = state == "running"
    def ssh? = running? && !hung
  end
  # `voters` and `nodes` map a name to the ID of the VM that joined under it.
  Cluster = Struct.new(:id, :voters, :nodes)

  attr_accessor :now
  # `violations` lists what Trellis must never do.
  attr_reader :vms, :violations

  def initialize
    @now = 0
    @last_id = 0
    @vms = {}
    @violations = []
  end

  def vm_named(name) = vms.values.find { |vm| vm.name == name }
  def clusters = vms.values.filter_map(&:cluster).uniq(&:id)
  def ready?(vm) = serves?(vm) && quorum?(vm.cluster) && vm.cluster.nodes[vm.name] == vm.id

  # Whether starting VMs could still give the cluster a quorum.
  def recoverable?(cluster) = cluster.voters.values.count { |id| vms.key?(id) } * 2 > cluster.voters.size

  # The output of VBoxManage, or nil if the VM does not exist.
  def vboxmanage(verb, subject = nil, *rest)
    case verb
    when "--version" then "6.1.50r161033"
    when "list" then list(subject)
    when "hostonlyif" then "Interface 'vboxnet0' was successfully created"
    when "import" then subject == "-n" ? %(Suggested VM name "box") : create(rest[rest.index("--vmname") + 1])
    when "clonevm" then create(rest[rest.index("--name") + 1])
    when "showvminfo", "startvm", "controlvm", "unregistervm" then vms[subject] && control(vms[subject], verb)
    else ""
    end
  end

  # The output of a shell command, or nil if it fails. Lists with &&, || and braces are evaluated.
  def shell(vm, command)
    expanded = command.sub(/\{ ([^{}]*); \}\z/, "GROUP")
    group = Regexp.last_match(1)
    return retried(vm, command) if command.include?("{ sleep")

    "&& #{expanded}".scan(/(&&|\|\|) (.*?)(?= && | \|\| |\z)/m).reduce("") do |output, (operator, part)|
      next output unless (operator == "&&") == !output.nil?

      part == "GROUP" ? shell(vm, group) : program(vm, part)
    end
  end

  private

  def next_id = (@last_id += 1).to_s
  def serves?(vm) = !vm.nil? && vm.cluster && vm.ssh? && now >= vm.up_at
  def quorum?(cluster) = cluster.voters.values.count { |id| serves?(vms[id]) } * 2 > cluster.voters.size

  def list(kind)
    return "Default machine folder: /nonexistent" if kind == "systemproperties"

    kind == "vms" ? vms.values.map { |vm| %("#{vm.name}" {#{vm.id}}\n) }.join : ""
  end

  def create(name)
    vm = Vm.new(next_id, name, "poweroff")
    vm.files = {}
    vms[vm.id] = vm
    ""
  end

  def control(vm, verb)
    case verb
    when "startvm" then boot(vm)
    when "controlvm" then vm.state = "poweroff"
    when "unregistervm" then vms.delete(vm.id)
    end
    %(VMState="#{vm.state}"\nnic1="nat"\nForwarding(0)="ssh,tcp,127.0.0.1,22000,,22"\nnic2="hostonly"\n)
  end

  def boot(vm)
    vm.boot_id = next_id
    vm.state = "running"
    vm.hung = false
    vm.up_at = now + START_SECONDS
  end

  def retried(vm, command)
    program(vm, command.split(" || ").first) || begin
      self.now += START_SECONDS
      program(vm, command.split(" || ").first)
    end
  end

  def program(vm, command)
    case command
    when /\Atrellis / then trellis(vm, command) if vm.installed
    when "command -v trellis" then "" if vm.installed
    when "test -e /etc/trellis/node.json" then "" if vm.cluster
    when /\Atest -s .*config.json/ then "" if vm.context
    when /\Acat .*config.json/ then JSON.generate(current: "c", contexts: { c: { ca: vm.context } }) if vm.context
    when /base64 -d .*config.json/ then vm.context = vm.cluster.id
    else system_program(vm, command)
    end
  end

  def system_program(vm, command)
    case command
    when /\Aip -o address show/ then vm.address.to_s
    when /boot_id/ then vm.boot_id
    when %r{\A/tmp/vagrant-shell} then install(vm)
    when /restart systemd-networkd/ then vm.address ||= vm.files.values.join[/Address=(\S+)/, 1] || return
    when /grep -v LOOPBACK/ then "eth0\neth1\n"
    when /\Aecho; printf (\S+)/ then Regexp.last_match(1)
    when /poweroff/ then vm.state = "poweroff"
    when /netplan/ then nil
    else ""
    end
  end

  def install(vm)
    return unless vm.files.delete("/tmp/trellis.tar.gz")

    vm.installed = true
    ""
  end

  def trellis(vm, command)
    return init(vm) if command.include?("cluster init")
    return join(vm, command) if command.include?("cluster join")
    return unless serves?(vm) && quorum?(vm.cluster)
    return vm.context = vm.cluster.id if command.include?("cluster context")

    administer(vm.cluster, command) if vm.context
  end

  def administer(cluster, command)
    case command
    when /cluster status/ then ""
    when /cluster members/ then JSON.generate(members: cluster.voters.keys.map { |name| member_object(name) })
    when /token create/ then "trellis.v1.#{cluster.id}"
    when /cluster remove (\S+)/ then cluster.voters.delete(Regexp.last_match(1))
    when /delete node (\S+)/ then cluster.nodes.delete(Regexp.last_match(1))
    when /get nodes/ then JSON.generate(items: cluster.nodes.map { |name, id| node_object(name, vms[id]) })
    else raise "the model lacks `#{command}`"
    end
  end

  def member_object(name) = { name:, role: "follower", matchedLogIndex: 1 }

  def node_object(name, vm)
    conditions = [{ type: "Ready", status: ready?(vm) ? "True" : "Unknown" }]
    { metadata: { name: }, status: { nodeInfo: { bootID: vm&.boot_id }, conditions: } }
  end

  def init(vm)
    violations << "#{vm.name} created a second cluster" if clusters.any?
    enrol(vm, Cluster.new(next_id, {}, {}), voter: true)
    vm.context = vm.cluster.id
  end

  def join(vm, command)
    cluster = clusters.find { |candidate| command.include?("trellis.v1.#{candidate.id} ") }
    return unless quorum?(cluster) && !cluster.nodes.key?(vm.name)

    enrol(vm, cluster, voter: command.include?("--control-plane"))
    ""
  end

  def enrol(vm, cluster, voter:)
    violations << "#{vm.name} was enrolled without its address" unless vm.address
    cluster.voters[vm.name] = vm.id if voter
    cluster.nodes[vm.name] = vm.id
    vm.cluster = cluster
    vm.up_at = now + START_SECONDS
  end
end
