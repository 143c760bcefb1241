//! The result of `Cache.advise`: predicted hit rates at other capacities, as Python objects.

use pyo3::prelude::*;
use pyo3::types::PyDict;

use super::as_dict::to_dict;
use super::table::{number, size, table};
use dcc_embedded::cluster::advise;

/// The predicted hit rate at one capacity.
#[pyclass(frozen, eq, get_all, module = "distributed_consistent_cache")]
#[derive(Clone, Copy, PartialEq)]
pub(crate) struct SizeAdvice {
    /// The capacity as a multiple of the current one: 0.25 to 4.
    times: f64,
    /// The total capacity of all nodes, in bytes.
    bytes: u64,
    /// The predicted hit rate, 0 to 1.
    hit_rate: f64,
}

#[pymethods]
impl SizeAdvice {
    /// Returns the fields as a dict of numbers.
    fn as_dict<'py>(slf: &Bound<'py, Self>) -> PyResult<Bound<'py, PyDict>> {
        to_dict(slf.as_any(), &["times", "bytes", "hit_rate"])
    }

    fn __repr__(&self) -> String {
        let Self { times, bytes, hit_rate } = self;
        format!("SizeAdvice(times={times}, bytes={bytes}, hit_rate={hit_rate:.4})")
    }
}

/// Predicted hit rates at other capacities, for the reads since the cache was
/// created. Prints as a table.
#[pyclass(frozen, get_all, module = "distributed_consistent_cache")]
pub(crate) struct Advice {
    /// The predictions for 0.25, 0.5, 1, 2 and 4 times the current capacity.
    sizes: Vec<Py<SizeAdvice>>,
    /// The measured hit rate, 0 to 1.
    hit_rate: f64,
    /// Reads since the cache was created.
    gets: u64,
    /// Reads and writes in the sample. Below about 2,000, the rates may be off
    /// by more than two percentage points.
    watched: u64,
}

impl Advice {
    pub(crate) fn new(py: Python<'_>, advice: advise::Advice) -> PyResult<Self> {
        let advise::Advice {
            sizes,
            hit_rate,
            gets,
            watched,
        } = advice;

        let size = |size: advise::Size| {
            Py::new(
                py,
                SizeAdvice {
                    times: size.times,
                    bytes: size.bytes,
                    hit_rate: size.hit_rate,
                },
            )
        };
        let sizes = sizes.into_iter().map(size).collect::<PyResult<_>>()?;

        Ok(Self {
            sizes,
            hit_rate,
            gets,
            watched,
        })
    }
}

#[pymethods]
impl Advice {
    /// Returns the fields as a dict of plain types.
    fn as_dict<'py>(slf: &Bound<'py, Self>) -> PyResult<Bound<'py, PyDict>> {
        to_dict(slf.as_any(), &["sizes", "hit_rate", "gets", "watched"])
    }

    fn __repr__(&self) -> String {
        let Self {
            hit_rate,
            gets,
            watched,
            ..
        } = self;
        format!("Advice(hit_rate={hit_rate:.4}, gets={gets}, watched={watched})")
    }

    fn __str__(&self) -> String {
        let mut rows = vec![["size", "bytes", "hit rate"].map(str::to_owned).to_vec()];
        Python::attach(|py| {
            for prediction in &self.sizes {
                let SizeAdvice { times, bytes, hit_rate } = *prediction.bind(py).get();
                rows.push(vec![
                    format!("{times} x"),
                    size(bytes),
                    format!("{:.1} %", 100.0 * hit_rate),
                ]);
            }
        });

        let Self {
            hit_rate,
            gets,
            watched,
            ..
        } = self;

        let caveat = if *watched < 2000 {
            "; small sample: may be off by over 2 points"
        } else {
            ""
        };

        format!(
            "{}\n\nmeasured at 1 x: {:.1} % of {} gets; {} calls were sampled{caveat}",
            table(&rows),
            100.0 * hit_rate,
            number(*gets),
            number(*watched),
        )
    }
}
