//! The CPU that a guest sees. Pure.
//!
//! The feature list of each x86-64 level (v2, v3, ...) must never change, because a running guest
//! can migrate to a host with another berth release and must see the same CPU there.

use berth_model::Bytes;
use berth_model::cluster::cpu::{CpuLevel, split_flags};

/// The x86-64-v3 features, plus AES, carry-less multiplication and XSAVEOPT, which nearly all v3
/// CPUs have.
const V3: [&str; 12] = [
    "abm",
    "aes",
    "avx",
    "avx2",
    "bmi1",
    "bmi2",
    "f16c",
    "fma",
    "movbe",
    "pclmulqdq",
    "xsave",
    "xsaveopt",
];
const V4: [&str; 5] = ["avx512bw", "avx512cd", "avx512dq", "avx512f", "avx512vl"];

/// Returns QEMU's names of the features that `level` adds to x86-64-v2.
pub fn features(level: CpuLevel) -> Vec<&'static str> {
    match level {
        CpuLevel::V2 => Vec::new(),
        CpuLevel::V3 => V3.to_vec(),
        CpuLevel::V4 => [&V3[..], &V4].concat(),
    }
}

/// A flag of berth's own. It gives a level the model number of its first server CPU, by which libraries such as
/// OpenBLAS choose their code.
pub const MODEL_NUMBER: &str = "model-number";
/// The most memory that QEMU's default of 40 address bits holds with any CPU vendor.
const DEFAULT_BITS_MEMORY: Bytes = Bytes::gib(978);

/// The value of `-cpu`. With `enforce`, QEMU fails instead of leaving out a feature that the host lacks.
/// Nested hosts may lack `vme`, which a 64-bit guest cannot use.
pub fn option(model: &str) -> String {
    let (name, flags) = split_flags(model);
    let level = CpuLevel::named(name);
    let number = match level {
        Some(CpuLevel::V3) => ",model=60,stepping=4",
        Some(CpuLevel::V4) => ",model=85,stepping=4",
        Some(CpuLevel::V2) | None => "",
    };
    let flags = flags
        .replace(&format!(",+{MODEL_NUMBER}"), number)
        .replace(&format!(",-{MODEL_NUMBER}"), "");
    let Some(level) = level else {
        return if flags.is_empty() {
            name.to_owned()
        } else {
            format!("{name},-vme{flags},enforce")
        };
    };
    let added: String = features(level).iter().flat_map(|feature| [",+", feature]).collect();
    format!("{}{added},-vme{flags},enforce", CpuLevel::V2.model())
}

/// Extends `-cpu` for a large guest. Server CPUs have at least 46 address bits.
pub fn address_bits(memory: Bytes) -> &'static str {
    if memory > DEFAULT_BITS_MEMORY { ",phys-bits=46" } else { "" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn x86_64_levels_expand_to_fixed_features_and_named_cpu_models_pass_through() {
        let v3 = "Nehalem,+abm,+aes,+avx,+avx2,+bmi1,+bmi2,+f16c,+fma,+movbe,+pclmulqdq,+xsave,+xsaveopt";
        assert_eq!(option("x86-64-v3"), format!("{v3},-vme,enforce"));
        let v4 = "+avx512bw,+avx512cd,+avx512dq,+avx512f,+avx512vl";
        assert_eq!(option("x86-64-v4"), format!("{v3},{v4},-vme,enforce"));
        assert_eq!([option("Nehalem"), option("EPYC-v2")], ["Nehalem", "EPYC-v2"]);
    }

    #[test]
    fn extra_cpu_flags_enable_qemu_enforce_option() {
        assert_eq!(option("Nehalem,+ssbd"), "Nehalem,-vme,+ssbd,enforce");
        assert!(option("x86-64-v3,+ssbd,-aes").ends_with("+xsaveopt,-vme,+ssbd,-aes,enforce"));
    }

    #[test]
    fn model_number_follows_the_level_and_large_guests_get_more_address_bits() {
        assert!(option("x86-64-v3,+model-number").ends_with("-vme,model=60,stepping=4,enforce"));
        assert!(option("x86-64-v4,+model-number").contains(",model=85,"));
        assert_eq!(option("Nehalem,+model-number,+rdtscp"), "Nehalem,-vme,+rdtscp,enforce");
        assert_eq!(option("x86-64-v3,-model-number"), option("x86-64-v3"));
        assert_eq!([512, 1024].map(|it| address_bits(Bytes::gib(it))), ["", ",phys-bits=46"]);
    }
}
