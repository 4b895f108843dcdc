# vagrant_stand_in.rb VAGRANTFILE: loads it without Vagrant, runs the checks that precede a boot, and prints as JSON what
# it configures. PROVIDER defaults to libvirt, and the box counts as installed unless NO_BOX is set.
require "json"
require "pathname"

PROVIDER = ENV.fetch("PROVIDER", "libvirt").to_sym
# For a Vagrantfile that was copied without its library.
$LOAD_PATH << File.expand_path("../vagrant", __dir__)

module Vagrant
  class Environment
    def batch = yield
  end

  module Errors
    class VagrantError < StandardError
      def message = error_message
    end
  end

  Call = Struct.new(:name, :arguments, :options, :block)

  # Accepts every call, and runs the blocks that configure something.
  class Recorder
    def initialize(calls) = @calls = calls

    def method_missing(name, *arguments, **options, &block)
      return self if name == :provider && arguments != [PROVIDER]
      @calls << Call.new(name, arguments, options, block)
      block&.call(self, self) unless name == :ruby
      self
    end
  end

  def self.calls = @calls ||= []
  def self.configure(_) = yield(Recorder.new(calls))
  def self.calls_of(name) = calls.select { |call| call.name == name }
end

load ARGV.shift
return unless $PROGRAM_NAME == __FILE__

ui = Class.new { def warn(_) = nil }.new
new_vm = Struct.new(:name, :provider_name, :id, :box, :ui) do
  def provider = self
  def state = self
  def data_dir = Pathname(Dir.home)
end
machine = new_vm.new(:n1, PROVIDER, nil, (:installed unless ENV["NO_BOX"]), ui)
Vagrant.calls_of(:ruby).first.block.call(nil, machine)
provisioners = Vagrant.calls_of(:provision).map(&:options)
puts JSON.generate(
  nodes: Vagrant.calls_of(:define).flat_map(&:arguments),
  upload: provisioners.find { |options| options[:source] },
  install: provisioners.find { |options| options[:name] == "install" }[:inline],
  ipv6: provisioners.select { |options| options[:name] == "IPv6" }.map { |options| options[:inline] },
  range_flags: Trellis::Topology.range_flags,
  box_urls: Vagrant.calls_of(:box_url=).flat_map(&:arguments).uniq,
  labels: Trellis::Topology.nodes.first.labels,
  ssh_ports: Vagrant.calls_of(:network).map(&:options).select { |options| options[:id] == "ssh" },
  folders: Vagrant.calls_of(:synced_folder).reject { |call| call.options[:disabled] }.map(&:arguments).uniq,
  qemu_use_session: Vagrant.calls_of(:qemu_use_session=).flat_map(&:arguments).uniq
)
