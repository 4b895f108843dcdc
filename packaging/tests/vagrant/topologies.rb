# topologies.rb: prints each entry of topologies.json that the Vagrantfile's library judges otherwise.
# lab/tests/lab/vagrant.rs checks trellis-lab against the same list.
ARGV.replace([File.expand_path("../../../Vagrantfile", __dir__)])
require "tempfile"
require_relative "../vagrant_stand_in"

def verdict(text)
  Tempfile.create(%w[lab .yaml]) do |file|
    File.write(file.path, text)
    Trellis::Topology.instance_variable_set(:@fields, Trellis::TopologyFile.new(file.path).read)
    Trellis::TopologyRules.check(:virtualbox)
    "accepted"
  end
rescue SystemExit, Trellis::Refused
  "refused"
end

JSON.load_file(File.join(__dir__, "topologies.json")).each do |expected, texts|
  texts.each { |text| puts "not #{expected}: #{text}" unless verdict(text) == expected }
end
