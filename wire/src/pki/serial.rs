//! Certificate serial numbers, which encode the time of issue in milliseconds. A revocation can
//! therefore cover all of a subject's certificates issued before some time, while later ones stay
//! valid.
//!
//! ```text
//!  1 │ milliseconds since 1970, 7 bytes │ random, 8 bytes
//! ```

use super::PkiError;
use rcgen::SerialNumber;
use rustls::crypto::ring;
use std::time::Duration;

/// First byte of a serial number. It identifies this layout, and is non-zero so that the number has
/// no leading zeros.
const LAYOUT_TAG: u8 = 1;
const LENGTH: usize = 16;

pub(super) fn fresh(since_epoch: Duration) -> Result<SerialNumber, PkiError> {
    let mut bytes = [0; LENGTH];
    let milliseconds = u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX);
    bytes[..8].copy_from_slice(&milliseconds.to_be_bytes());
    bytes[0] = LAYOUT_TAG;
    let source = ring::default_provider().secure_random;
    source.fill(&mut bytes[8..]).map_err(|_| PkiError::NoRandomness)?;
    Ok(SerialNumber::from_slice(&bytes))
}

/// Extracts the issue time from a serial number. Returns 0 for any other layout, so that such a
/// certificate predates every revocation.
pub(crate) fn issued_at_ms(serial: &[u8]) -> u64 {
    let Some((&[LAYOUT_TAG, a, b, c, d, e, f, g], rest)) = serial.split_first_chunk::<8>() else {
        return 0;
    };
    if rest.len() != LENGTH - 8 {
        return 0;
    }
    u64::from_be_bytes([0, a, b, c, d, e, f, g])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn serial_encodes_issue_time_and_unknown_layouts_yield_zero() {
        let at = Duration::from_millis(1_797_543_227_123);
        let (one, other) = (fresh(at).unwrap(), fresh(at).unwrap());
        assert_ne!(one.to_bytes(), other.to_bytes());
        assert_eq!(issued_at_ms(one.as_ref()), 1_797_543_227_123);
        let mut wrong_tag = one.to_bytes();
        wrong_tag[0] = 2;
        for foreign in [&[][..], &one.as_ref()[..15], &wrong_tag, &[1; 20]] {
            assert_eq!(issued_at_ms(foreign), 0);
        }
    }
}
