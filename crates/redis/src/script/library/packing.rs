//! The `struct` library: C structures as strings.

use mlua::{Error, LuaString, MultiValue, Result, Table, Value};

use super::{Args, Module, RESULTS_MAX, pattern::until_nul, truncate};

/// Maximum size of an integer.
const INTEGER_BYTES_MAX: usize = 32;

pub(super) fn open(module: Module<'_>) -> Result<Table> {
    module.add("pack", pack)?;
    module.add("unpack", unpack)?;
    module.add("size", |args| {
        let text = args.string(0)?.as_bytes();
        let mut len = 0;
        let mut format = Format { is_lenient: true, ..Format::new(args, &text) };
        while let Some(field) = format.next(len)? {
            match (field.kind, field.size) {
                (Kind::Terminated, _) => return Err(args.invalid(0, "option 's' has no fixed size")),
                (Kind::Characters, 0) => return Err(args.invalid(0, "option 'c0' has no fixed size")),
                _ => len = field.start + field.size,
            }
        }
        Ok(len)
    })?;
    Ok(module.table)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Signed,
    Unsigned,
    Float,
    Padding,
    /// A fixed-size string, or a variable-size one if the size is 0.
    Characters,
    /// A NUL-terminated string.
    Terminated,
}

struct Field {
    kind: Kind,
    /// The offset, after any padding for alignment.
    start: usize,
    size: usize,
}

/// The unread part of a format string.
struct Format<'a> {
    args: &'a Args<'a>,
    rest: &'a [u8],
    is_big_endian: bool,
    alignment: usize,
    /// Whether unknown letters and digits are ignored, as they are by `size`.
    is_lenient: bool,
}

impl<'a> Format<'a> {
    fn new(args: &'a Args<'a>, rest: &'a [u8]) -> Format<'a> {
        Format { args, rest: until_nul(rest), is_big_endian: false, alignment: 1, is_lenient: false }
    }

    fn number_or(&mut self, default: usize) -> Result<usize> {
        let (digits, rest) = self.rest.split_at(self.rest.iter().take_while(|byte| byte.is_ascii_digit()).count());
        self.rest = rest;
        if digits.is_empty() {
            return Ok(default);
        }
        let number = String::from_utf8_lossy(digits).parse::<i32>();
        number.map(|number| number as usize).map_err(|_| Error::runtime("integral size overflow"))
    }

    /// Returns the next field, given the offset at which the previous one ends.
    fn next(&mut self, offset: usize) -> Result<Option<Field>> {
        loop {
            self.args.state.budget.check()?;
            let Some(&option) = self.rest.split_off_first() else { return Ok(None) };
            let integer = if option.is_ascii_lowercase() { Kind::Signed } else { Kind::Unsigned };
            let (kind, size) = match option {
                b'b' | b'B' => (integer, 1),
                b'h' | b'H' => (integer, 2),
                b'l' | b'L' | b'T' => (integer, 8),
                b'i' | b'I' => (integer, self.number_or(4)?),
                b'f' => (Kind::Float, 4),
                b'd' => (Kind::Float, 8),
                b'x' => (Kind::Padding, 1),
                b'c' => (Kind::Characters, self.number_or(1)?),
                b's' => (Kind::Terminated, 0),
                _ => {
                    self.configure(option)?;
                    continue;
                }
            };
            if kind == integer && size > INTEGER_BYTES_MAX {
                return Err(Error::runtime(format!(
                    "integral size {size} is larger than limit of {INTEGER_BYTES_MAX}"
                )));
            }
            let mask = if kind == Kind::Characters { 0 } else { size.clamp(1, self.alignment) - 1 };
            return Ok(Some(Field { kind, start: offset + ((mask + 1 - (offset & mask)) & mask), size }));
        }
    }

    fn configure(&mut self, option: u8) -> Result<()> {
        match option {
            b' ' => {}
            b'<' | b'>' => self.is_big_endian = option == b'>',
            b'!' => self.alignment = self.number_or(8)?,
            _ if self.is_lenient && option.is_ascii_alphanumeric() => {}
            _ => return Err(self.args.invalid(0, format!("invalid format option '{}'", option.escape_ascii()))),
        }
        if !self.alignment.is_power_of_two() {
            return Err(Error::runtime(format!("alignment {} is not a power of 2", self.alignment)));
        }
        Ok(())
    }
}

fn pack(args: &Args<'_>) -> Result<LuaString> {
    let text = args.string(0)?.as_bytes();
    let mut out = Vec::new();
    let mut at = 0;
    let mut format = Format::new(args, &text);
    // Redis reports the first missing value as `nil`.
    let args = &Args { values: args.values.iter().cloned().chain([Value::Nil]).collect(), ..*args };
    while let Some(Field { kind, start, size }) = format.next(out.len())? {
        args.state.budget.check_size(start)?;
        out.resize(start, 0);
        at += usize::from(kind != Kind::Padding);
        let bits = match kind {
            Kind::Padding => 0,
            Kind::Float if size == 4 => (args.number(at)? as f32).to_bits().into(),
            Kind::Float => args.number(at)?.to_bits(),
            Kind::Signed | Kind::Unsigned => unsigned(args.number(at)?),
            Kind::Characters | Kind::Terminated => {
                let bytes = args.string(at)?.as_bytes();
                let len = if size == 0 { bytes.len() } else { size };
                out.extend_from_slice(bytes.get(..len).ok_or_else(|| args.invalid(at + 1, "string too short"))?);
                out.extend((kind == Kind::Terminated).then_some(0));
                continue;
            }
        };
        out.extend(bits.to_le_bytes());
        out.resize(start + size, 0);
        if format.is_big_endian {
            out[start..].reverse();
        }
    }
    args.lua.create_string(out)
}

/// Converts a number as C does on x86-64.
fn unsigned(number: f64) -> u64 {
    const HALF: f64 = i64::MAX as f64;
    if number >= HALF { truncate(number - HALF).cast_unsigned() ^ 1 << 63 } else { truncate(number).cast_unsigned() }
}

/// Returns the values, followed by the position after them.
fn unpack(args: &Args<'_>) -> Result<MultiValue> {
    let text = args.string(0)?.as_bytes();
    let data = args.string(1)?.as_bytes();
    let offset = (args.integer_or(2, 1)? as usize).checked_sub(1);
    let mut offset = offset.ok_or_else(|| args.invalid(2, "offset must be 1 or greater"))?;
    let mut format = Format::new(args, &text);
    let mut values = MultiValue::new();
    let too_short = || args.invalid(1, "data string too short");
    if offset > data.len() && !format.rest.is_empty() {
        return Err(too_short());
    }
    while let Some(Field { kind, start, mut size }) = format.next(offset)? {
        if values.len() >= RESULTS_MAX {
            return Err(Error::runtime("stack overflow (too many results)"));
        }
        let rest = data.get(start..).ok_or_else(too_short)?;
        if kind == Kind::Terminated {
            size =
                rest.iter().position(|byte| *byte == 0).ok_or_else(|| Error::runtime("unfinished string in data"))?;
        } else if kind == Kind::Characters && size == 0 {
            let previous = args.lua.coerce_number(values.pop_back().unwrap_or_default())?;
            size = previous.ok_or_else(|| Error::runtime("format 'c0' needs a previous size")).map(unsigned)? as usize;
        }
        let bytes = rest.get(..size).ok_or_else(too_short)?;
        offset = start + size + usize::from(kind == Kind::Terminated);
        match kind {
            Kind::Padding => {}
            Kind::Characters | Kind::Terminated => values.push_back(Value::String(args.lua.create_string(bytes)?)),
            _ => values.push_back(Value::Number(number(kind, bytes, format.is_big_endian))),
        }
    }
    values.push_back(Value::Number((offset + 1) as i64 as f64));
    Ok(values)
}

fn number(kind: Kind, bytes: &[u8], is_big_endian: bool) -> f64 {
    let append = |sum: u64, byte: &u8| sum << 8 | u64::from(*byte);
    let bits = if is_big_endian { bytes.iter().fold(0, append) } else { bytes.iter().rfold(0, append) };
    let unused = 64 - 8 * bytes.len().clamp(1, 8);
    match kind {
        Kind::Float if bytes.len() == 4 => f32::from_bits(bits as u32).into(),
        Kind::Float => f64::from_bits(bits),
        Kind::Signed => ((bits << unused).cast_signed() >> unused) as f64,
        _ => bits as f64,
    }
}
