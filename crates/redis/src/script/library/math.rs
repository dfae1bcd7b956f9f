//! The functions of the `math` library that differ from Lua's own.

use mlua::{Error, Result, Table};

use super::{Args, Module};

pub(super) fn open(module: Module<'_>) -> Result<Table> {
    module.add("max", |args| extreme(args, f64::gt))?;
    module.add("min", |args| extreme(args, f64::lt))?;
    module.add("random", random)?;
    module.add("randomseed", |args| {
        args.state.random.set(u64::from(args.int(0)?.cast_unsigned()) << 16 | 0x330e);
        Ok(())
    })?;
    Ok(module.table)
}

/// Implements `max` and `min`, which could otherwise parse thousands of long strings without a budget check.
fn extreme(args: &Args<'_>, beats: fn(&f64, &f64) -> bool) -> Result<f64> {
    let compete = |best: f64, at| args.number(at).map(|number| if beats(&number, &best) { number } else { best });
    (1..args.values.len()).try_fold(args.number(0)?, compete)
}

/// Implements `random` with POSIX's `lrand48` generator, so that a seed gives the same numbers as in Redis.
fn random(args: &Args<'_>) -> Result<f64> {
    let bits = args.state.random.get().wrapping_mul(0x5_deec_e66d).wrapping_add(11) % (1 << 48);
    args.state.random.set(bits);
    let fraction = ((bits >> 17) % i32::MAX as u64) as f64 / f64::from(i32::MAX);
    let (low, high) = match args.values.len() {
        0 => return Ok(fraction),
        1 => (1, args.int(0)?),
        2 => (args.int(0)?, args.int(1)?),
        _ => return Err(Error::runtime("wrong number of arguments")),
    };
    if low > high {
        return Err(args.invalid(args.values.len() - 1, "interval is empty"));
    }
    Ok((fraction * (f64::from(high) - f64::from(low) + 1.0)).floor() + f64::from(low))
}
