//! The capacity of a volume, as clients write it: `10GB`, or a plain number of megabytes.

use crate::Invalid;
use berth_model::volume::{SIZE_MAX, SIZE_MIN};
use berth_model::{Bytes, notation};

/// Parses a capacity. `setting` names the option or label, for the error message.
pub fn read(setting: &str, text: &str) -> Result<Bytes, Invalid> {
    notation::size(text, Bytes::mib(1)).filter(|size| (SIZE_MIN..=SIZE_MAX).contains(size)).ok_or_else(|| {
        Invalid::bad(format!(
            "invalid {setting} \"{text}\": specify megabytes as a plain number, or a size with B, KB, \
             MB, GB or TB, from 16MB to 16TB"
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_number_means_megabytes_and_units_are_binary() {
        for (text, size) in [
            ("16", Bytes::mib(16)),
            ("2048", Bytes::gib(2)),
            ("10GB", Bytes::gib(10)),
            ("1.5 GiB", Bytes::mib(1536)),
            ("10g", Bytes::gib(10)),
            ("65536KB", Bytes::mib(64)),
            ("20000000B", Bytes(20_000_000)),
            ("16TB", Bytes::gib(16 << 10)),
        ] {
            assert_eq!(read("Capacity", text), Ok(size), "{text}");
        }
    }

    #[test]
    fn malformed_or_out_of_range_capacity_is_refused() {
        for text in ["", "15", "17TB", "1,5GB", "-1", "ten", "10XB", "99999999999999999999"] {
            let refused = read("Capacity", text).unwrap_err().to_string();
            assert!(
                refused.starts_with(&format!("invalid Capacity \"{text}\": specify")),
                "{refused}"
            );
        }
    }
}
