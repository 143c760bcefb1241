//! Sets `cfg(Py_GIL_DISABLED)` when the extension is built for a free-threaded Python. See
//! `src/core/system/stripes.rs`.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rustc-check-cfg=cfg(Py_GIL_DISABLED)");
    #[cfg(feature = "python")]
    pyo3_build_config::use_pyo3_cfgs();
}
