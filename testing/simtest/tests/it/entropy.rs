//! The random numbers of a simulated run follow from its seed.

use dmux_simtest::entropy::seed_thread;

fn drawn(seed: Option<u64>) -> (u64, u64, Vec<u32>) {
    let thread = std::thread::spawn(move || {
        if let Some(seed) = seed {
            seed_thread(seed);
        }
        use std::hash::BuildHasher;
        let hash = std::collections::hash_map::RandomState::new().hash_one(1);
        let map: std::collections::HashMap<u32, ()> = (0..50).map(|n| (n, ())).collect();
        (hash, rand::random(), map.into_keys().collect())
    });
    thread.join().unwrap()
}

#[test]
fn a_seeded_thread_draws_the_same_again_and_others_do_not() {
    assert_eq!(drawn(Some(7)), drawn(Some(7)));
    assert_ne!(drawn(Some(7)), drawn(Some(8)));
    assert_ne!(drawn(None), drawn(None));
}
