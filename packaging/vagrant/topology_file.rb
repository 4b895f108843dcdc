require "json"
require "open3"
require "yaml"

module Trellis
  # Reads and validates the file that TRELLIS_TOPOLOGY names, by the rules of trellis-lab.
  class TopologyFile
    MAX_BYTES = 1 << 20
    # What the value of each field must match. VMs have no router, NAT, test devices or network disks, so those fields have one value.
    COUNT = ->(value) { value.is_a?(Integer) && value >= 0 }
    BOOLEAN = ->(value) { [true, false].include?(value) }
    TEXTS = ->(value) { value.is_a?(Array) && value.all?(String) }
    IPV4 = %r{\A[\d./]+\z}
    MACHINE_FIELDS = { "name" => String, "memory" => Object, "cpus" => Object, "box" => /./ }.freeze
    FIELDS = MACHINE_FIELDS.merge(
      "subnet" => IPV4, "control_planes" => COUNT, "workers" => COUNT, "pod_cidr" => IPV4,
      "certificate_lifetime" => String, "insecure_registries" => TEXTS, "provider" => /\A(libvirt|virtualbox|qemu)\z/,
      "mounts" => TEXTS, "nodes" => Array, "subnets" => 1, "host_prefix" => false,
      "dual_stack" => BOOLEAN, "storage" => "local", "storage_classes" => []
    ).freeze
    NODE_FIELDS = MACHINE_FIELDS.merge(
      "roles" => TEXTS, "address" => /\A[\d.]+\z/, "labels" => Hash, "nat" => false, "devices" => 0
    ).freeze
    STORAGE_ADVICE = "; run `trellis-lab --vagrant storage network` after `vagrant up`"
    # Below these keys, `010` and `yes` are text.
    TEXT_KEYS = %w[name labels box].freeze

    # Parses a number of MiB, or a Kubernetes quantity such as 2Gi; nil for anything else.
    def self.mebibytes(size)
      return size.to_i if size.to_s.match?(/\A\d+\z/)
      match = size.to_s.match(/\A(\d*\.?\d+)(k|Ki|[MGT]i?)\z/) or return
      bytes = Rational(match[1]) * (match[2].end_with?("i") ? 1024 : 1000)**("KMGT".index(match[2][0].upcase) + 1)
      (bytes / (1 << 20)).ceil if bytes >= 1 << 20
    end

    def initialize(path) = @path = path

    def read
      fields = @path.downcase.end_with?(".toml") ? parse_toml : parse_yaml
      check_fields(fields, FIELDS, "")
      fields["nodes"]&.each_with_index { |node, index| check_fields(node, NODE_FIELDS, "nodes[#{index}]: ") }
      fields.reject { |_, value| value == [] }
    end

    private

    def refuse(why) = abort("TRELLIS_TOPOLOGY=#{@path}: #{why}")

    def text
      refuse "the file exceeds the limit of 1 MiB" if File.size(@path) > MAX_BYTES
      content = File.read(@path, mode: "rb:BOM|UTF-8")
      refuse "the file must be UTF-8 or UTF-16 text" unless content.valid_encoding?
      content = content.encode("UTF-8")
      refuse "the file is empty" if content.lines.all? { |line| ["", "---", "..."].include?(line[/[^#]*/].strip) }
      content
    rescue SystemCallError => error
      refuse error.class.new.message
    end

    def check_fields(fields, patterns, prefix)
      refuse "#{prefix}expected a mapping" unless fields.is_a?(Hash)
      fields.each do |key, value|
        case value
        when patterns.fetch(key) { refuse "#{prefix}unknown field #{key}" }, nil then next
        else refuse "#{prefix}#{key}: the value is invalid, or not available with VMs#{STORAGE_ADVICE if key.start_with?("storage")}"
        end
      end
      normalize_size(fields, prefix)
    end

    def parse_yaml
      stream = YAML.parse_stream(text)
      stream.grep(Psych::Nodes::Mapping).each { |mapping| prepare_mapping(mapping) }
      YAML.safe_load(stream.to_yaml, aliases: true) || {}
    rescue Psych::Exception => e
      refuse e.message
    end

    def prepare_mapping(mapping)
      pairs = mapping.children.each_slice(2).select { |key, _| key.scalar? }
      pairs.group_by { |key, _| key.value }.each do |key, entries|
        refuse "duplicate key #{key.inspect}" if entries.size > 1
        entries.first.last.grep(Psych::Nodes::Scalar).each { |scalar| quote(scalar) } if TEXT_KEYS.include?(key)
      end
    end

    def quote(scalar)
      return if ["", "~", "null"].include?(scalar.value)

      scalar.quoted = true
      scalar.style = Psych::Nodes::Scalar::DOUBLE_QUOTED
    end

    # Vagrant's Ruby has no TOML parser.
    def parse_toml
      program = "import json, sys, tomllib; print(json.dumps(tomllib.load(sys.stdin.buffer), default=str))"
      output, errors, status = Open3.capture3("python3", "-c", program, stdin_data: text, binmode: true)
      return JSON.parse(output) if status.success?
      refuse errors.lines.last.to_s.strip unless errors.include?("No module named 'tomllib'")
      raise Errno::ENOENT
    rescue Errno::ENOENT
      refuse "to read TOML, Vagrant needs python3, 3.11 or newer; or write the file as YAML"
    end

    def normalize_size(fields, prefix)
      fields.slice("memory", "cpus").compact.each do |key, given|
        value = key == "memory" ? TopologyFile.mebibytes(given) : given
        expected = "a positive integer#{", or a size such as 2Gi" if key == "memory"}"
        refuse "#{prefix}#{key}: #{given.inspect} must be #{expected}" unless value.is_a?(Integer) && value.positive?
        fields[key] = value
      end
    end
  end
end
