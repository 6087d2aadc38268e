//! The sample of seeds and cases that `make test` runs. The tests of several crates include this file.

/// `count`, or a tenth of it with `DMUX_TEST_SAMPLE`, which the runner sets.
pub fn of(count: u64) -> u64 {
    if std::env::var_os("DMUX_TEST_SAMPLE").is_some() { count.div_ceil(10) } else { count }
}
