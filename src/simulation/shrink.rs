//! Shrinks a failing trial to the faults that its violation needs (delta debugging; Zeller and Hildebrandt, 2002).
//! ```text
//!   a failing trial  ->  drop half of the faults, a quarter, .. one  ->  still failing?  keep the smaller trial
//! ```

use super::oracle::Violation;
use super::swarm::{Options, Trial, run_with, trial};

/// The seed's trial with the fewest faults that still fail, and its violation. `None` if the seed passes.
pub fn shrink(seed: u64, options: Options) -> Option<(Trial, Violation)> {
    let mut trial = trial(seed, options).ok()?;
    let mut violation = run_with(&trial).err()?;

    let faults = std::mem::take(&mut trial.faults);
    let faults = minimize(faults, |faults| {
        trial.faults = faults.to_vec();
        let Err(found) = run_with(&trial) else { return false };
        violation = found;
        true
    });

    trial.faults = faults;
    Some((trial, violation))
}

/// Drops ever smaller chunks of `list`, as long as `fails` still holds for the rest.
fn minimize<T: Clone>(mut list: Vec<T>, mut fails: impl FnMut(&[T]) -> bool) -> Vec<T> {
    let mut chunk_len = list.len().div_ceil(2);
    while chunk_len > 0 {
        let mut start = 0;
        while start < list.len() {
            let mut shorter = list.clone();
            shorter.drain(start..list.len().min(start + chunk_len));
            if fails(&shorter) {
                list = shorter;
            } else {
                start += chunk_len;
            }
        }
        chunk_len /= 2;
    }
    list
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn minimize_keeps_only_the_needed_items() {
        let fails = |list: &[u32]| list.contains(&7) && list.contains(&31);
        assert_eq!(minimize((0..50).collect(), fails), [7, 31]);
        assert_eq!(minimize((0..50).collect(), |_| true), [0_u32; 0]);
    }

    #[test]
    fn passing_seed_has_nothing_to_shrink() {
        assert!(shrink(1, Options::default()).is_none());
    }
}
