//! Maximum bipartite matching of effects to their possible causes. Each cause explains at most one effect.

use std::collections::VecDeque;

/// A matching that grows by one effect at a time. A matched effect stays matched.
pub struct Matching {
    cause_of: Vec<Option<usize>>,
    effect_of: Vec<Option<usize>>,
}

impl Matching {
    pub fn new(effects: usize, causes: usize) -> Self {
        Self { cause_of: vec![None; effects], effect_of: vec![None; causes] }
    }

    /// Matches `effect` by searching for an augmenting path, which may reassign other effects. False if there is none.
    pub fn add(&mut self, effect: usize, possible: &[Vec<usize>]) -> bool {
        let mut by: Vec<(usize, usize)> = Vec::new();
        let mut seen = std::collections::BTreeSet::new();
        let mut queue = VecDeque::from([effect]);
        while let Some(at) = queue.pop_front() {
            for &cause in &possible[at] {
                if !seen.insert(cause) {
                    continue;
                }
                by.push((cause, at));
                match self.effect_of[cause] {
                    Some(rival) => queue.push_back(rival),
                    None => {
                        self.augment(&by, cause, at);
                        return true;
                    }
                }
            }
        }
        false
    }

    /// Flips the augmenting path, from the free cause backwards.
    fn augment(&mut self, by: &[(usize, usize)], mut cause: usize, mut effect: usize) {
        loop {
            let before = self.cause_of[effect].replace(cause);
            self.effect_of[cause] = Some(effect);
            // The search reached `effect` through `before`, which now goes to the previous effect on the path.
            let Some(freed) = before else { return };
            let Some(&(_, wanted_by)) = by.iter().find(|(cause, _)| *cause == freed) else { return };
            (cause, effect) = (freed, wanted_by);
        }
    }

    pub fn cause_of(&self, effect: usize) -> Option<usize> {
        self.cause_of[effect]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn all(possible: &[Vec<usize>], causes: usize) -> (Vec<bool>, Vec<Option<usize>>) {
        let mut matching = Matching::new(possible.len(), causes);
        let added = (0..possible.len()).map(|effect| matching.add(effect, possible)).collect();
        (added, (0..possible.len()).map(|effect| matching.cause_of(effect)).collect())
    }

    #[test]
    fn an_augmenting_path_reassigns_earlier_effects() {
        let (added, causes) = all(&[vec![0, 1], vec![0, 2], vec![0], vec![1, 2]], 3);
        assert_eq!(added, [true, true, true, false]);
        assert_eq!(causes, [Some(1), Some(2), Some(0), None]);
    }

    #[test]
    fn a_long_augmenting_path_is_found() {
        // Effect n accepts causes n and n + 1; the last accepts only cause 0.
        let mut possible: Vec<Vec<usize>> = (0..50).map(|n| vec![n, n + 1]).collect();
        possible.push(vec![0]);
        let (added, causes) = all(&possible, 51);
        assert!(added.iter().all(|added| *added));
        let mut used: Vec<usize> = causes.into_iter().flatten().collect();
        used.sort_unstable();
        assert_eq!(used, (0..51).collect::<Vec<_>>());
    }

    #[test]
    fn no_cause_is_matched_twice() {
        let (added, _) = all(&[vec![0], vec![0], vec![]], 1);
        assert_eq!(added, [true, false, false]);
    }
}
