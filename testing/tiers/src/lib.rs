//! The sizes of tests in the two tiers.
//!
//! The everyday tier (`cargo test`, `make test`) runs a test with few seeds and small sizes. `make test-long` sets
//! `DMUX_TEST_LONG`, and runs the same test at its full size. A test that has no small form is marked
//! `#[ignore = "long"]`. CONTRIBUTING.md describes the tiers.

mod libraries;

pub use libraries::folder_of_shared_library;

/// The environment variable that selects the full sizes, if it is 1.
const LONG: &str = "DMUX_TEST_LONG";

/// A count of seeds, cases or objects: `everyday`, or `long` in the long tier.
pub fn size<T>(everyday: T, long: T) -> T {
    if std::env::var_os(LONG).is_some_and(|value| value == "1") { long } else { everyday }
}
