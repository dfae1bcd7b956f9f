//! The `bit` library: operations on 32-bit integers.

use mlua::{Result, Table};

use super::{Args, Module};

type Operator = fn(u32, u32) -> u32;

pub(super) fn open(module: Module<'_>) -> Result<Table> {
    let unary = [("tobit", (|bits| bits) as fn(u32) -> u32), ("bnot", |bits| !bits), ("bswap", u32::swap_bytes)];
    for (name, apply) in unary {
        module.add(name, move |args| Ok(apply(bits(args, 0)?).cast_signed()))?;
    }
    let folds: [(_, Operator); 3] = [("band", |a, b| a & b), ("bor", |a, b| a | b), ("bxor", |a, b| a ^ b)];
    for (name, apply) in folds {
        module.add(name, move |args| {
            let folded =
                (1..args.values.len()).try_fold(bits(args, 0)?, |sum, at| bits(args, at).map(|it| apply(sum, it)));
            folded.map(u32::cast_signed)
        })?;
    }
    let shifts: [(_, Operator); 5] = [
        ("lshift", u32::wrapping_shl),
        ("rshift", u32::wrapping_shr),
        ("arshift", |bits, count| bits.cast_signed().wrapping_shr(count).cast_unsigned()),
        ("rol", u32::rotate_left),
        ("ror", u32::rotate_right),
    ];
    for (name, apply) in shifts {
        module.add(name, move |args| Ok(apply(bits(args, 0)?, bits(args, 1)?).cast_signed()))?;
    }
    module.add("tohex", |args| {
        let value = bits(args, 0)?;
        let digits = if args.values.len() > 1 { bits(args, 1)?.cast_signed() } else { 8 };
        let mut text = if digits < 0 { format!("{value:08X}") } else { format!("{value:08x}") };
        Ok(text.split_off(8 - digits.unsigned_abs().min(8) as usize))
    })?;
    Ok(module.table)
}

/// Returns an argument, rounded and reduced modulo 2^32.
fn bits(args: &Args<'_>, at: usize) -> Result<u32> {
    // At this magnitude, the mantissa's lowest bit has the value 1.
    Ok((args.number(at)? + (3_u64 << 51) as f64).to_bits() as u32)
}
