//! The lookup of a call that is nested in a computation, on nodes. The hit path leaves it out, because the computation must
//! learn of a hit. On servers that takes a round trip, so Python code does it.

use pyo3::prelude::*;

use super::inner_calls::InnerCall;
use super::scope::DependencyScope;
use crate::arguments::convert;
use crate::cache::Cache;
use crate::engine::Engine;
use crate::hit::generations::SeenGenerations;
use crate::hit::lookup::{Lookup, Reader};
use crate::hit::read_through::{NoHit, ReadThrough};
use dcc_core::store::dependencies::UsedResult;

impl ReadThrough<'_> {
    /// Continues from the result of the hit path, and returns a fresh value or a `_NoHit` too. `function`: the key prefix of a
    /// memoized function.
    #[inline(always)]
    pub(crate) fn or_nested<'py>(
        self,
        cache: &Bound<'py, Cache>,
        key: &Bound<'py, PyAny>,
        function: Option<&[u8]>,
        found: Bound<'py, PyAny>,
    ) -> PyResult<Bound<'py, PyAny>> {
        match found.cast_exact::<NoHit>() {
            Ok(no_hit) if no_hit.get().found.is_none() => Ok(self.find_nested(cache, key, function)?.unwrap_or(found)),
            _ => Ok(found),
        }
    }

    #[inline(never)]
    fn find_nested<'py>(
        self,
        cache: &Bound<'py, Cache>,
        key: &Bound<'py, PyAny>,
        function: Option<&[u8]>,
    ) -> PyResult<Option<Bound<'py, PyAny>>> {
        let py = cache.py();
        let is_plain =
            cache.is_exact_instance_of::<Cache>() && Cache::reads_natively(cache) && !self.is_unmarked(cache.get());
        if !is_plain || self.levels.is_some() || !matches!(cache.get().engine()?, Engine::Nodes(_)) {
            return Ok(None);
        }
        let Some(outer) = DependencyScope::current(py)?.filter(|outer| !outer.is_in_bypass) else {
            return Ok(None);
        };

        let key = convert::key(key)?;
        let reader = Reader::new(py, cache.get())?;
        let found = reader.get(key, self.options, |found| found);

        if let Ok(Lookup::Hit(_, timestamp, lifetime)) = &found
            && self.is_fresh(&reader, *lifetime)
            && let Some(user) = outer.user(cache.get())
        {
            let call = InnerCall {
                results: vec![UsedResult::new(key.bytes(), Some(*timestamp))],
                function,
                namespace: &[],
                may_change: false,
            };
            user.add_call(cache, call, None)?;
        }

        let accepted = self.accept_if_fresh(&reader, found, &SeenGenerations::default());
        accepted.or_else(|no_hit| no_hit.map_err(|error| *error)).map(Some)
    }
}
