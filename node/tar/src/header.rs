//! The fields of one 512-byte header, read as Go's `archive/tar` reads them. Pure.

use std::ops::Range;

const NAME: Range<usize> = 0..100;
pub const MODE: Range<usize> = 100..108;
pub const UID: Range<usize> = 108..116;
pub const GID: Range<usize> = 116..124;
pub const SIZE: Range<usize> = 124..136;
pub const MTIME: Range<usize> = 136..148;
pub const CHECKSUM: Range<usize> = 148..156;
const TYPE: usize = 156;
const LINK: Range<usize> = 157..257;
pub const DEVICE_MAJOR: Range<usize> = 329..337;
pub const DEVICE_MINOR: Range<usize> = 337..345;
const PREFIX: Range<usize> = 345..500;
/// The `star` format has a shorter prefix field, followed by timestamps.
const STAR_PREFIX: Range<usize> = 345..476;
/// GNU tar has its access and change times where ustar has the prefix.
const GNU_TIMES: Range<usize> = 345..369;

pub struct Header(pub [u8; 512]);

impl Header {
    pub fn type_flag(&self) -> u8 {
        self.0[TYPE]
    }

    pub fn number(&self, field: Range<usize>) -> Option<i64> {
        number(&self.0[field])
    }

    /// Verifies the header checksum. Accepts the sum of the bytes taken as either unsigned or
    /// signed, because some writers, such as Sun's tar, sum signed bytes.
    pub fn has_valid_checksum(&self) -> bool {
        let bytes = self.0.iter().enumerate();
        let bytes = bytes.map(|(at, byte)| if CHECKSUM.contains(&at) { b' ' } else { *byte });
        let unsigned: i64 = bytes.clone().map(i64::from).sum();
        let signed: i64 = bytes.map(|byte| i64::from(byte.cast_signed())).sum();
        self.number(CHECKSUM).is_some_and(|stated| stated == unsigned || stated == signed)
    }

    pub fn path(&self) -> Vec<u8> {
        match (self.prefix(), until_nul(&self.0[NAME])) {
            (b"", name) => name.to_vec(),
            (prefix, name) => [prefix, b"/", name].concat(),
        }
    }

    pub fn link(&self) -> Vec<u8> {
        until_nul(&self.0[LINK]).to_vec()
    }

    fn prefix(&self) -> &[u8] {
        let prefix = until_nul(&self.0[PREFIX]);
        let magic = &self.0[257..265];
        if magic.starts_with(b"ustar\0") {
            let is_star = self.0.ends_with(b"tar\0");
            return if is_star { until_nul(&self.0[STAR_PREFIX]) } else { prefix };
        }
        // GNU headers have timestamps where ustar has the path prefix, but Go before 1.8 wrote a
        // prefix there too. Treat the field as a prefix if it does not parse as timestamps.
        let is_time = |field: &[u8]| field[0] == 0 || number(field).is_some();
        let has_prefix = magic == b"ustar  \0" && !self.0[GNU_TIMES].chunks(12).all(is_time);
        if has_prefix && prefix.is_ascii() { prefix } else { b"" }
    }
}

/// Parses a numeric field: octal digits, or base-256 two's complement if the top bit is set. An
/// empty field is zero.
pub fn number(field: &[u8]) -> Option<i64> {
    if let Some((first, rest)) = field.split_first().filter(|(first, _)| **first >= 0x80) {
        // Drop the top bit, which marks base-256 encoding, and sign-extend from the next bit.
        let top = i64::from((first << 1).cast_signed() >> 1);
        let push = |sum: i64, byte: &u8| sum.checked_mul(256)?.checked_add(i64::from(*byte));
        return rest.iter().try_fold(top, push);
    }
    let is_padding = |byte: &u8| matches!(byte, 0 | b' ');
    let Some(digits) = field.split(is_padding).find(|part| !part.is_empty()) else {
        return Some(0);
    };
    i64::try_from(u64::from_str_radix(std::str::from_utf8(digits).ok()?, 8).ok()?).ok()
}

pub fn until_nul(bytes: &[u8]) -> &[u8] {
    bytes.split(|byte| *byte == 0).next().unwrap_or_default()
}
