//! Reads the sparse map of a file, in each of the tar formats that has one.

use super::header::{Header, number};
use super::{BLOCK, MAP_MAX, TarError, TarStream, read_some};
use crate::sparse::{MapLocation, Records, Sparse, pairs};
use std::io::Read;

impl<R: Read> TarStream<R> {
    /// Reads an old GNU sparse map. The header holds four regions, and extension blocks after it
    /// hold the rest.
    pub(super) fn old_map(&mut self, header: &Header) -> Result<(), TarError> {
        let bytes = &header.0;
        let invalid_map = || self.field_error("sparse map");
        let number = |field: &[u8]| u64::try_from(number(field)?).ok();
        let read = |block: &[u8]| -> Option<Vec<u64>> {
            let parts = block.chunks(24).take_while(|part| part[0] != 0);
            parts.flat_map(|part| part.chunks(12)).map(number).collect()
        };
        let mut numbers = read(&bytes[386..482]).ok_or_else(invalid_map)?;
        let size = number(&bytes[483..495]).ok_or_else(invalid_map)?;
        let mut more = bytes[482] != 0;
        while more {
            let mut block = [0; BLOCK as usize];
            let mut filled = 0;
            while filled < block.len() {
                match read_some(&mut self.source, &mut block[filled..])? {
                    0 => return Err(TarError::Truncated(self.position)),
                    count => filled += count,
                }
            }
            self.position += BLOCK;
            numbers.extend(read(&block[..504]).ok_or_else(|| self.field_error("sparse map"))?);
            if numbers.len() > MAP_MAX {
                return Err(self.field_error("sparse map"));
            }
            more = block[504] != 0;
        }
        self.set_holes(pairs(&numbers), size)
    }

    /// Reads a PAX sparse map, which is in the PAX records or at the start of the data. In the
    /// data, it is a count followed by offsets and lengths, one number per line.
    pub(super) fn pax_map(&mut self, records: &Records) -> Result<(), TarError> {
        let size = records.size.unwrap_or(self.data_left);
        if records.map_location() == Some(MapLocation::Records) {
            return self.set_holes(records.parts(), size);
        }
        let mut numbers: Vec<u64> = Vec::new();
        let mut digits = Vec::new();
        loop {
            let mut block = [0; BLOCK as usize];
            self.read_exact(&mut block).map_err(|_| TarError::Truncated(self.position))?;
            for byte in block {
                if byte != b'\n' {
                    digits.push(byte);
                    continue;
                }
                let text = std::str::from_utf8(&digits).ok();
                let number = text.and_then(|text| text.parse().ok());
                numbers.push(number.ok_or_else(|| self.field_error("sparse map"))?);
                digits.clear();
                let expected = numbers[0].saturating_mul(2).saturating_add(1);
                if numbers.len() as u64 == expected {
                    return self.set_holes(pairs(&numbers[1..]), size);
                }
            }
            if digits.len() > 20 || numbers.len() > MAP_MAX {
                return Err(self.field_error("sparse map"));
            }
        }
    }

    fn set_holes(&mut self, parts: Option<Vec<(u64, u64)>>, size: u64) -> Result<(), TarError> {
        let sparse = parts.and_then(|parts| {
            // Drop empty data regions, because some tar writers end the sparse map with one at the
            // end of the file.
            Sparse::new(parts.into_iter().filter(|part| part.1 > 0).collect(), size, self.data_left)
        });
        self.sparse = Some(sparse.ok_or_else(|| self.field_error("sparse map"))?);
        Ok(())
    }
}
