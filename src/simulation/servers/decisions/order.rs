//! Searches for an order that explains the calls of one key, as in Wing and Gong, "Testing and verifying concurrent
//! objects" (1993). It is a depth-first search that remembers where it has been.
//!
//! A key holds a number or nothing. Each write stores a multiple of [`SPACING`] that no other write uses, and each
//! increment adds 1. So a number shows its write, and how many increments have followed.

use std::collections::{BTreeMap, BTreeSet};

/// More than the increments of a run.
pub(super) const SPACING: i64 = 10_000;

/// Stands for all numbers that no call has observed.
const UNOBSERVED: i64 = -SPACING;

/// The search of all orders can take exponential time and memory, so it gives up after this many steps.
const STEPS_MAX: usize = 500_000;

/// What a key holds.
pub(super) type Content = Option<i64>;

/// What a call requires of its key, and what it does to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    Set(i64),
    Delete,
    /// An `add` that won.
    Add(i64),
    /// It has this result, if that is known. A missing key counts as 0.
    Increment(Option<i64>),
    /// A conditional put or delete that succeeded.
    Swap {
        from: i64,
        to: Content,
    },
    /// An `add` that lost.
    AddRefused,
    /// A conditional put or delete that did not find this number.
    SwapRefused(i64),
    /// A read by the holder of a lock.
    Read(Content),
}

impl Effect {
    /// The key's content afterwards. `None` if the call cannot have its result on this one.
    fn apply(self, content: Content) -> Option<Content> {
        match self {
            Self::Set(number) => Some(Some(number)),
            Self::Delete => Some(None),
            Self::Add(number) => content.is_none().then_some(Some(number)),
            Self::Increment(result) => {
                let sum = content.unwrap_or(0) + 1;
                result.is_none_or(|result| result == sum).then_some(Some(sum))
            }
            Self::Swap { from, to } => (content == Some(from)).then_some(to),
            Self::AddRefused => content.is_some().then_some(content),
            // A swap compares timestamps, and two writes can make the same sum.
            Self::SwapRefused(from) => (content != Some(from) || from % SPACING != 0).then_some(content),
            Self::Read(found) => (content == found).then_some(content),
        }
    }

    /// Whether it can change the key.
    pub(super) const fn is_write(self) -> bool {
        !matches!(self, Self::AddRefused | Self::SwapRefused(_) | Self::Read(_))
    }

    /// The number that it stores, unless that is a sum.
    pub(super) const fn stored(self) -> Content {
        match self {
            Self::Set(number) | Self::Add(number) | Self::Swap { to: Some(number), .. } => Some(number),
            _ => None,
        }
    }

    const fn observed(self) -> Content {
        match self {
            Self::Increment(number) | Self::Read(number) => number,
            Self::Swap { from, .. } | Self::SwapRefused(from) => Some(from),
            _ => None,
        }
    }

    const fn storing(self, number: i64) -> Self {
        match self {
            Self::Set(_) => Self::Set(number),
            Self::Add(_) => Self::Add(number),
            Self::Swap { from, to: Some(_) } => Self::Swap { from, to: Some(number) },
            other => other,
        }
    }
}

/// One call in a key's history.
#[derive(Clone, Copy, Debug)]
pub(super) struct Operation {
    pub(super) effect: Effect,
    pub(super) began_us: u64,
    /// It has taken effect by this time. `None` if it may do so at any time, or never.
    pub(super) due_us: Option<u64>,
}

/// The call at which every order ends.
#[derive(Debug)]
pub(super) struct DeadEnd {
    /// Its time.
    pub(super) due_us: u64,
    pub(super) effect: Effect,
    /// What the key can hold before it, unless a call without a result has taken effect unobserved.
    pub(super) contents: BTreeSet<Content>,
}

/// The beginning of an order.
#[derive(Clone, Default)]
struct Prefix {
    content: Content,
    /// It has the certain calls below this index.
    next: usize,
    /// The certain calls above that index that it has.
    early: BTreeSet<usize>,
    /// The uncertain calls that it has.
    used: BTreeSet<usize>,
    /// Its last call is one of those.
    ends_uncertain: bool,
}

impl Prefix {
    /// The content after one more call. A set or a delete never follows an uncertain call: the order without that call
    /// explains as much, and trying both takes exponential time.
    fn content_after(&self, effect: Effect) -> Option<Content> {
        let is_redundant = self.ends_uncertain && matches!(effect, Effect::Set(_) | Effect::Delete);
        effect.apply(self.content).filter(|_| !is_redundant)
    }

    fn with_certain(&self, index: usize, content: Content) -> Self {
        let mut longer = Self {
            content,
            ends_uncertain: false,
            ..self.clone()
        };
        longer.early.insert(index);
        while longer.early.remove(&longer.next) {
            longer.next += 1;
        }
        longer
    }

    fn with_uncertain(&self, index: usize, content: Content) -> Self {
        let mut longer = Self {
            content,
            ends_uncertain: true,
            ..self.clone()
        };
        longer.used.insert(index);
        longer
    }
}

/// The calls of one key, prepared for the search.
struct Search {
    /// The calls that have taken effect, in the order of their ends.
    certain: Vec<Operation>,
    /// The others, in the order of their beginnings.
    uncertain: Vec<Operation>,
    /// For each certain call, its effect with an unobserved number in the common form.
    kinds: Vec<Effect>,
    /// For each write, the certain calls that have found its number or a sum of it.
    observers: BTreeMap<i64, Vec<usize>>,
}

/// Which orders a search tries.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scope {
    /// Only those that replace a number after all calls that have found it, and leave each sum to the call that has
    /// returned it. That is much quicker.
    Promising,
    /// All, so that it gets as far as the call which is wrong.
    All,
}

impl Search {
    fn new(operations: &[Operation]) -> Self {
        let (mut certain, mut uncertain): (Vec<Operation>, Vec<Operation>) =
            operations.iter().partition(|operation| operation.due_us.is_some());
        certain.sort_by_key(|operation| operation.due_us);
        uncertain.sort_by_key(|operation| operation.began_us);

        // Writes that no call has observed are interchangeable. Otherwise the search would try every subset of them.
        let observed = operations.iter().filter_map(|operation| operation.effect.observed());
        let observed: BTreeSet<_> = observed.map(|number| number / SPACING).collect();
        let kind_of = |effect: Effect| match effect.stored() {
            Some(number) if !observed.contains(&(number / SPACING)) => effect.storing(UNOBSERVED),
            _ => effect,
        };
        for operation in &mut uncertain {
            operation.effect = kind_of(operation.effect);
        }
        let kinds = certain.iter().map(|operation| kind_of(operation.effect)).collect();

        // Many counters begin at 0, so their numbers show no write.
        let mut observers: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (index, Operation { effect, .. }) in certain.iter().enumerate() {
            if let Some(number @ SPACING..) = effect.observed()
                && !matches!(effect, Effect::SwapRefused(_))
            {
                observers.entry(number / SPACING).or_default().push(index);
            }
        }

        Self {
            certain,
            uncertain,
            kinds,
            observers,
        }
    }

    /// Whether a call would replace the number of a prefix, although another call has yet to find that.
    fn comes_too_soon(&self, prefix: &Prefix, index: Option<usize>, content: Content) -> bool {
        let write_of = |content: Content| content.map(|number| number / SPACING);
        let replaced = write_of(prefix.content).filter(|&write| Some(write) != write_of(content));
        let mut observers = replaced
            .and_then(|write| self.observers.get(&write))
            .into_iter()
            .flatten();
        observers.any(|&other| other >= prefix.next && !prefix.early.contains(&other) && Some(other) != index)
    }

    /// Pushes the prefixes that are one call longer, the most likely one last. That call must begin by `due_us`.
    fn extend(&self, prefix: &Prefix, due_us: u64, scope: Scope, stack: &mut Vec<Prefix>) {
        let is_in_scope = |index, content| scope == Scope::All || !self.comes_too_soon(prefix, index, content);

        let mut possible: Vec<(usize, Content)> = Vec::new();
        for (index, operation) in self.certain.iter().enumerate().skip(prefix.next) {
            if operation.began_us <= due_us
                && !prefix.early.contains(&index)
                && let Some(content) = prefix.content_after(operation.effect)
            {
                // A call that changes nothing rules out no order by coming first.
                if !operation.effect.is_write() {
                    return stack.push(prefix.with_certain(index, content));
                }
                // Of interchangeable calls, the one that ends first may as well come first.
                let is_new = possible
                    .iter()
                    .all(|&(other, _)| self.kinds[other] != self.kinds[index]);
                if is_new && is_in_scope(Some(index), content) {
                    possible.push((index, content));
                }
            }
        }

        let takes_sum = |sum: Content| {
            scope == Scope::Promising
                && possible
                    .iter()
                    .any(|&(index, _)| self.kinds[index] == Effect::Increment(sum))
        };
        let mut tried = Vec::new();
        for (index, operation) in self.uncertain.iter().enumerate() {
            if operation.began_us <= due_us
                && !prefix.used.contains(&index)
                && !tried.contains(&operation.effect)
                && let Some(content) = prefix.content_after(operation.effect)
                && is_in_scope(None, content)
                && !takes_sum(content)
            {
                tried.push(operation.effect);
                stack.push(prefix.with_uncertain(index, content));
            }
        }

        for (index, content) in possible.into_iter().rev() {
            stack.push(prefix.with_certain(index, content));
        }
    }
}

/// Finds the first call that no order explains. The key starts without a value.
pub(super) fn find_dead_end(operations: &[Operation]) -> Option<DeadEnd> {
    let search = Search::new(operations);
    let likely = dead_end_in(&search, Scope::Promising, None)?;
    dead_end_in(&search, Scope::All, Some(likely))
}

/// With a `fallback`, it returns that if it has to give up: no order was found, so the history does not pass.
fn dead_end_in(search: &Search, scope: Scope, fallback: Option<DeadEnd>) -> Option<DeadEnd> {
    let mut stack = vec![Prefix::default()];
    let mut visited: BTreeMap<_, Vec<BTreeSet<usize>>> = BTreeMap::new();
    let mut steps = 0;

    while let Some(prefix) = stack.pop() {
        let due_us = search.certain.get(prefix.next)?.due_us?;
        steps += 1;
        if steps > STEPS_MAX && fallback.is_some() {
            return fallback;
        }

        // An uncertain call may never take effect, so a prefix that has used fewer can go wherever this one can.
        let place = (prefix.next, prefix.early.clone(), prefix.content);
        let earlier_visits = visited.entry(place).or_default();
        if !earlier_visits.iter().any(|used| used.is_subset(&prefix.used)) {
            earlier_visits.push(prefix.used.clone());
            search.extend(&prefix, due_us, scope, &mut stack);
        }
    }

    let (&(furthest, ..), _) = visited.last_key_value()?;
    let ends = visited.iter().filter(|((next, ..), _)| *next == furthest);
    let ends = ends.flat_map(|((.., content), visits)| visits.iter().map(move |used| (used.len(), *content)));
    let fewest = ends.clone().map(|(used, _)| used).min()?;
    let simplest = ends.filter(|&(used, _)| used == fewest);

    Some(DeadEnd {
        due_us: search.certain[furthest].due_us?,
        effect: search.certain[furthest].effect,
        contents: simplest.map(|(_, content)| content).collect(),
    })
}
