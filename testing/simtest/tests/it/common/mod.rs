//! A thread with a seed and a paused clock.

use std::future::Future;
use std::ops::Range;

use dmux_simtest::entropy;
use tokio::runtime::RngSeed;

#[cfg(not(tokio_unstable))]
compile_error!(
    "a simulated run takes its seed by --cfg tokio_unstable: add it to your RUSTFLAGS, which replace .cargo/config.toml's"
);

/// Runs on a new thread, because a thread's earlier random numbers would affect the result. `None` if it panicked.
pub fn simulated<T: Send + 'static, F: Future<Output = T>>(
    seed: u64,
    run: impl FnOnce() -> F + Send + 'static,
) -> Option<T> {
    let thread = std::thread::spawn(move || {
        entropy::seed_thread(seed);
        let mut builder = tokio::runtime::Builder::new_current_thread();
        // Otherwise the order in which tasks wake would depend on the number of runtimes in this process so far.
        builder.rng_seed(RngSeed::from_bytes(&seed.to_le_bytes()));
        let runtime = builder.enable_time().start_paused(true).build().expect("a runtime without IO");
        runtime.block_on(run())
    });
    thread.join().ok()
}

/// The seeds that `DMUX_SIM_SEED` or `DMUX_SIM_SEEDS` selects, or else the usual ones.
pub fn seeds(usual: Range<u64>) -> Range<u64> {
    let number = |text: &str| text.trim().parse::<u64>().expect("a seed is a number");
    if let Ok(seed) = std::env::var("DMUX_SIM_SEED") {
        let seed = number(&seed);
        return seed..seed + 1;
    }
    match std::env::var("DMUX_SIM_SEEDS") {
        Ok(text) => {
            let (from, to) = text.split_once("..").expect("DMUX_SIM_SEEDS=FROM..TO");
            number(from)..number(to)
        }
        Err(_) => usual,
    }
}

/// The first `count` seeds in the long tier. The everyday tier runs one in a hundred of them, and at least one.
pub fn first(count: u64) -> Range<u64> {
    0..dmux_tiers::size(count.div_ceil(100), count)
}
