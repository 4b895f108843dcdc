//! Coverage-guided fuzz targets for the project's own parsers. `scripts/fuzz` builds and runs this program;
//! `TRELLIS_FUZZ_TARGET` selects the target.

#![no_main]

mod targets;

static TARGET: std::sync::LazyLock<targets::Target> = std::sync::LazyLock::new(targets::from_environment);

libfuzzer_sys::fuzz_target!(|data: &[u8]| TARGET(data));
