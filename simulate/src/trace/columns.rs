//! Reads the rows of a CSV file by column name.
//!
//! Guarantees: gzip and UTF-16 are detected from the first bytes, not from the file name. The
//! header is the first line that has all required columns, separated by commas, semicolons or tabs.
//! Lines above the header and empty rows are skipped. Every invalid value is an error with file,
//! line and column. Does not: load a whole UTF-8 file into memory.

use super::TraceError;
use berth_model::Bytes;
use csv::{ByteRecord, Reader, StringRecord};
use flate2::bufread::MultiGzDecoder;
use std::fs::File;
use std::io::{BufRead, BufReader, Cursor, Read};
use std::path::{Path, PathBuf};

const GZIP: [u8; 2] = [0x1f, 0x8b];
const DELIMITERS: [u8; 3] = *b",;\t";
/// The header must be within this many bytes of the start of the file.
const HEAD_BYTES: u64 = 64 << 10;
/// Maximum size in GiB that a CSV field may hold. It exceeds any real machine, and its byte count
/// is still exact in an `f64`.
const GIB_MAX: f64 = 1e6;

pub struct Table {
    path: PathBuf,
    reader: Reader<Box<dyn Read>>,
    header: Header,
}

struct Header {
    delimiter: u8,
    /// Zero-based index of the header among the file's rows.
    row: usize,
    width: usize,
    columns: Vec<Column>,
}

#[derive(Clone, Copy, Debug)]
struct Column {
    name: &'static str,
    position: usize,
}

/// One row. A column is addressed by the index of its name in the list passed to [`Table::open`].
pub struct Row<'a> {
    path: &'a Path,
    header: &'a Header,
    record: &'a StringRecord,
    line: u64,
}

impl Table {
    /// Opens a file and finds its header. `names` lists the required columns.
    pub fn open(path: &Path, names: &[&'static str]) -> Result<Table, TraceError> {
        let unreadable = |source| TraceError::Open { path: path.to_owned(), source };
        let mut file = File::open(path).and_then(decoded).map_err(unreadable)?;
        let mut head = Vec::new();
        file.by_ref().take(HEAD_BYTES).read_to_end(&mut head).map_err(unreadable)?;
        let header = find_header(path, &head, names)?;
        let input: Box<dyn Read> = Box::new(Cursor::new(head).chain(file));
        Ok(Table { path: path.to_owned(), reader: reader(header.delimiter, input), header })
    }

    /// Maps every row with `read`. A file without rows is an error.
    pub fn rows<T>(
        self,
        mut read: impl FnMut(Row<'_>) -> Result<T, TraceError>,
    ) -> Result<Vec<T>, TraceError> {
        let Table { path, reader, header } = self;
        let mut rows = Vec::new();
        for (number, record) in (1..).zip(reader.into_byte_records()).skip(header.row + 1) {
            let record = record.map_err(|error| csv_error(&path, &error))?;
            // Use the record number as a lower bound on the line number, because the CSV reader
            // undercounts lines that end with CR or CRLF.
            let line = record.position().map_or(0, csv::Position::line).max(number);
            let width = width(&record);
            if width == 0 {
                continue;
            }
            if width > header.width || record.len() < header.width {
                let problem =
                    format!("it has {} fields, but the header has {}", record.len(), header.width);
                return Err(TraceError::Line { path, line, trouble: problem });
            }
            let record = StringRecord::from_byte_record_lossy(record);
            rows.push(read(Row { path: &path, header: &header, record: &record, line })?);
        }
        if rows.is_empty() {
            return Err(TraceError::Empty { path });
        }
        Ok(rows)
    }
}

fn reader<R: Read>(delimiter: u8, input: R) -> Reader<R> {
    let mut builder = csv::ReaderBuilder::new();
    builder
        .delimiter(delimiter)
        .has_headers(false)
        .flexible(true)
        .trim(csv::Trim::All)
        .from_reader(input)
}

/// Returns the number of fields, excluding trailing empty fields.
fn width(record: &ByteRecord) -> usize {
    record.len() - record.iter().rev().take_while(|field| field.is_empty()).count()
}

/// Finds the header row. Names match case-insensitively, and spaces or hyphens match underscores.
/// If no row matches, the error describes the closest row.
fn find_header(path: &Path, head: &[u8], names: &[&'static str]) -> Result<Header, TraceError> {
    let plain = |name: &str| name.to_lowercase().replace([' ', '-'], "_");
    let mut closest: Option<(usize, &str, String)> = None;
    for delimiter in DELIMITERS {
        for (row, record) in reader(delimiter, head).into_byte_records().flatten().enumerate() {
            let width = width(&record);
            let record = StringRecord::from_byte_record_lossy(record);
            let column = |name: &&'static str| {
                let position = record.iter().position(|found| plain(found) == plain(name))?;
                Some(Column { name, position })
            };
            let columns: Vec<Column> = names.iter().filter_map(column).collect();
            let Some(missing) = names.iter().find(|name| column(name).is_none()) else {
                return Ok(Header { delimiter, row, width, columns });
            };
            if closest.as_ref().is_none_or(|(count, ..)| columns.len() > *count) {
                closest =
                    Some((columns.len(), *missing, record.iter().collect::<Vec<_>>().join(", ")));
            }
        }
    }
    let path = path.to_owned();
    Err(match closest {
        Some((_, column, found)) => TraceError::NoColumn { path, column, found },
        None => TraceError::Empty { path },
    })
}

impl Row<'_> {
    pub fn text(&self, column: usize) -> &str {
        // The field always exists, because rows with fewer fields than the header were already
        // rejected.
        let at = self.header.columns.get(column);
        at.and_then(|at| self.record.get(at.position)).unwrap_or_default()
    }

    /// Parses a whole number, including spreadsheet forms such as `12.0` and `1.2E+3`.
    pub fn number<T: TryFrom<u64>>(&self, column: usize) -> Result<T, TraceError> {
        let is_whole = |number: &f64| number.fract() == 0.0 && (0.0..1e15).contains(number);
        // Reject a value such as `12.000`, because the dot may be a thousands separator.
        let is_grouped = self.text(column).ends_with(".000");
        let decimal = || self.decimal(column).filter(|it| is_whole(it) && !is_grouped);
        let whole =
            self.text(column).parse().ok().or_else(|| decimal().map(|number| number as u64));
        let whole = whole.and_then(|whole| T::try_from(whole).ok());
        whole.ok_or_else(|| {
            self.invalid_value(column, "a whole number in range, without thousands separators")
        })
    }

    /// Parses a decimal number. A comma counts as a decimal point, unless it is the field delimiter
    /// or exactly three digits follow it.
    fn decimal(&self, column: usize) -> Option<f64> {
        match self.text(column).split_once(',') {
            None => self.text(column).parse().ok(),
            Some((_, fraction)) if self.header.delimiter == b',' || fraction.len() == 3 => None,
            Some((whole, fraction)) => format!("{whole}.{fraction}").parse().ok(),
        }
    }

    /// Parses an amount of GiB, which may have decimals.
    pub fn gib(&self, column: usize) -> Result<Bytes, TraceError> {
        let amount = self.decimal(column).filter(|amount| (0.0..=GIB_MAX).contains(amount));
        let amount =
            amount.ok_or_else(|| self.invalid_value(column, "an amount of GiB up to a million"))?;
        Ok(Bytes((amount * (1_u64 << 30) as f64).round() as u64))
    }

    /// Parses an optional whole number.
    pub fn label(&self, column: usize) -> Result<Option<u64>, TraceError> {
        (!self.text(column).is_empty()).then(|| self.number(column)).transpose()
    }

    /// Returns an error stating that the column's value is not `wanted`.
    pub fn invalid_value(&self, column: usize, wanted: &'static str) -> TraceError {
        TraceError::Value {
            path: self.path.to_owned(),
            line: self.line,
            column: self.header.columns.get(column).map_or("?", |column| column.name),
            value: self.text(column).chars().take(40).collect(),
            wanted,
        }
    }
}

fn decoded(file: File) -> std::io::Result<Box<dyn Read>> {
    let mut file = BufReader::new(file);
    let is_gzip = file.fill_buf()?.starts_with(&GZIP);
    let mut file: Box<dyn BufRead> =
        if is_gzip { Box::new(BufReader::new(MultiGzDecoder::new(file))) } else { Box::new(file) };
    let unit = match file.fill_buf()? {
        [0xff, 0xfe, ..] => u16::from_le_bytes,
        [0xfe, 0xff, ..] => u16::from_be_bytes,
        _ => return Ok(Box::new(file)),
    };
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;
    let units: Vec<u16> = bytes.chunks_exact(2).map(|pair| unit([pair[0], pair[1]])).collect();
    Ok(Box::new(Cursor::new(String::from_utf16_lossy(&units))))
}

fn csv_error(path: &Path, error: &csv::Error) -> TraceError {
    let line = error.position().map_or(1, csv::Position::line);
    TraceError::Line { path: path.to_owned(), line, trouble: error.to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    fn check(
        text: &(impl AsRef<[u8]> + ?Sized),
    ) -> Result<Vec<(u32, Bytes, Option<u64>)>, TraceError> {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(text.as_ref()).unwrap();
        let table = Table::open(file.path(), &["cpu", "ram", "group"])?;
        table.rows(|row| Ok((row.number(0)?, row.gib(1)?, row.label(2)?)))
    }

    #[test]
    fn columns_are_found_by_name_in_any_order() {
        let rows = check("ram,x,cpu,group\n1.5,?,2,7.0\n0.75,?,1,\n").unwrap();
        assert_eq!(rows, [(2, Bytes::mib(1536), Some(7)), (1, Bytes::mib(768), None)]);
    }

    #[test]
    fn all_spreadsheet_export_formats_parse_to_same_rows() {
        let utf16 = "\u{feff}cpu\tram\tgroup\r\n2\t1.5\t7\r\n".encode_utf16();
        for file in [
            utf16.flat_map(u16::to_le_bytes).collect(),
            b"\xef\xbb\xbfCPU, Ram ,group,\r2.0,1.5E+0,7,\r".to_vec(),
            b"sep=;\ncpu;ram;group;note\n2;1,5;7,0;caf\xe9\n;;;\n".to_vec(),
            b"Export of May\n\ncpu,ram,group\n  \n2,1.5,7".to_vec(),
        ] {
            assert_eq!(check(&file).unwrap(), [(2, Bytes::mib(1536), Some(7))]);
        }
    }

    #[test]
    fn number_with_ambiguous_thousands_or_decimal_separator_is_rejected() {
        for row in ["1.000;1;", "1,000;1;", "1.5;1;", "1;1,024;"] {
            let outcome = check(&format!("cpu;ram;group\n{row}\n"));
            assert!(matches!(outcome, Err(TraceError::Value { .. })), "{row}");
        }
        assert!(matches!(check("cpu,ram,group\n1,1,5,7\n"), Err(TraceError::Line { .. })));
    }

    #[test]
    fn errors_name_line_and_column() {
        for end in ["\n", "\r\n", "\r"] {
            let text =
                check(&["cpu,ram,group", "1,1,", "1,lots,"].join(end)).unwrap_err().to_string();
            assert!(text.contains("line 3 column `ram`: `lots` is not"), "{text}");
        }
        assert!(matches!(
            check("cpu,ram\n1,1\n"),
            Err(TraceError::NoColumn { column: "group", .. })
        ));
        assert!(matches!(check("cpu,ram,group\n"), Err(TraceError::Empty { .. })));
        assert!(matches!(check("cpu,ram,group\n1\n"), Err(TraceError::Line { line: 2, .. })));
        for ram in ["-1", "NaN", "inf", "1e300"] {
            let outcome = check(&format!("cpu,ram,group\n1,{ram},\n"));
            assert!(matches!(outcome, Err(TraceError::Value { .. })), "{ram}");
        }
    }

    #[test]
    fn gzip_file_is_read_transparently() {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        let mut encoder = flate2::write::GzEncoder::new(&mut file, flate2::Compression::fast());
        encoder.write_all(b"cpu\n3\n").unwrap();
        encoder.finish().unwrap();
        let table = Table::open(file.path(), &["cpu"]).unwrap();
        assert_eq!(table.rows(|row| row.number::<u8>(0)).unwrap(), [3]);
    }
}
