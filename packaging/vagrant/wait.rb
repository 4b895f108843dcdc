module Trellis
  # The deadline of a polling loop, which says what it is waiting for.
  class Wait
    SECONDS = 120
    REPORT_SECONDS = 20

    def initialize(output)
      @output = output
      @start = Trellis.now
    end

    def limit = SECONDS * Trellis.timeout_scale
    def elapsed = Trellis.now - @start
    def expired? = elapsed >= limit

    def pause(what)
      if what != @reported || elapsed >= @next_report
        @output.info("Waiting for #{what}")
        @reported = what
        @next_report = elapsed + REPORT_SECONDS
      end
      sleep 2
    end
  end
end
