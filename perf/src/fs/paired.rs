//! The ratio of two rates that were measured in pairs, one right after the other.

use super::report::Spread;

/// The median ratio, with the lowest and the highest. `None` if a round is missing, because the pairs are then unknown.
///
/// The order changes with each round. Going first has a cost of its own, so each ratio is the geometric mean of two rounds.
pub(super) fn ratio(ours: &[f64], theirs: &[f64], rounds: usize) -> Option<String> {
    if ours.len() != rounds || theirs.len() != rounds {
        return None;
    }
    let ratios: Vec<f64> =
        ours.as_chunks::<2>().0.iter().zip(theirs.as_chunks::<2>().0).map(|(a, b)| (a[0] / b[0] * a[1] / b[1]).sqrt()).collect();
    let Spread { median, lowest, highest } = Spread::of(&ratios)?;
    Some(format!("{median:.2}x ({lowest:.2}-{highest:.2})"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_speed_of_the_machine_and_the_order_cancel_out() {
        // Whoever goes second is twice as fast, and the last pair is disturbed.
        let (ours, theirs) = ([8.0, 160.0, 24.0, 16.0, 8.0, 64.0], [20.0, 100.0, 60.0, 10.0, 20.0, 10.0]);
        assert_eq!(ratio(&ours, &theirs, 6).as_deref(), Some("0.80x (0.80-1.60)"));
        assert_eq!(ratio(&ours[1..], &theirs[..5], 6), None);
    }
}
