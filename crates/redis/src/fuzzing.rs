//! Fuzz targets for requests and scripts.

use std::{sync::Arc, time::Duration};

use bytes::{Bytes, BytesMut};
use coracle_level::{Expiry, KeyRange, Level, MemoryKv, Result, Revision, procedure::KeyCount, store::ScanPage};

use crate::{
    command::{self, Services},
    cpu,
    cursors::Cursors,
    data::{Clock, Db, Failure, Settings, Source},
    pubsub::Hub,
    resp::{Decoder, Protocol, Reply, Request, RequestLimits},
    script::{Limits, Scripts},
};

const LIMITS: RequestLimits = RequestLimits { words_max: 1000, bytes_max: 1 << 16 };
/// Keeps endless scripts from slowing the fuzzer down.
const SCRIPT_LIMITS: Limits =
    Limits { timeout: Duration::from_millis(50), elapsed: Duration::ZERO, memory_bytes_max: 4 << 20, is_trial: false };

/// Decodes and executes requests that arrive in chunks. The first byte is the chunk size.
///
/// # Panics
/// If chunked decoding yields different requests than decoding the whole input.
pub fn requests(data: &[u8]) {
    let Some((size, data)) = data.split_first() else { return };
    let whole = decode([data]);
    assert_eq!(decode(data.chunks(usize::from(*size).max(1))), whole, "pieces give other requests");
    execute(&whole, SCRIPT_LIMITS);
}

/// Returns the seed corpus for [`requests`].
pub fn requests_seeds() -> Vec<Vec<u8>> {
    let seeds: [&[u8]; 8] = [
        b"\x05*3\r\n$3\r\nSET\r\n$1\r\na\r\n$1\r\n1\r\n*2\r\n$3\r\nGET\r\n$1\r\na\r\n",
        b"\xffSET a \"b\\x41\" EX 10 NX GET\r\nHSET h f 'it\\'s'\r\nEXPIRE h 5 XX\r\n",
        b"\x01SCAN 0 MATCH user:[a-z]* COUNT 5 TYPE string\r\nCONFIG GET max*\r\nSINTERCARD 2 a b LIMIT 3\r\n",
        b"\x10*1\r\n$4\r\nINFO\r\n*0\r\n\r\nSETRANGE a 3 x\r\nINCRBYFLOAT a 1e3\r\nSPOP s 5\r\n",
        b"\x08RPUSH q a b\r\nLPOP q 2\r\nLMOVE q p LEFT RIGHT\r\nBLPOP q p 1.5\r\nZADD z GT CH 1.5 a\r\n\
          ZRANGE z (1 +inf BYSCORE LIMIT 0 5 WITHSCORES\r\nZRANGE z [a + BYLEX REV\r\nZPOPMIN z 3\r\n",
        b"\x20XADD s MAXLEN ~ 5 1-1 f v\r\nXGROUP CREATE s g 0\r\nXREADGROUP GROUP g c COUNT 2 STREAMS s >\r\n\
          XAUTOCLAIM s g d 0 0\r\nXPENDING s g - + 9\r\nXINFO STREAM s FULL\r\nXDEL s 1-1\r\nXACK s g 1-1\r\n",
        b"\x20SETBIT b 77 1\r\nBITFIELD b INCRBY i5 3 9\r\nPFADD p a b\r\nPFCOUNT p\r\nGEOADD g 13.3 38.1 a\r\n\
          GEOSEARCH g FROMLONLAT 15 37 BYRADIUS 200 km\r\nSADD s 2 1\r\nSORT s BY w* GET # STORE l\r\nDUMP l\r\n",
        b"\x20SCRIPT LOAD return\r\nEVALSHA 63143b6f8007b98c53ca2149822777b3566f9241 1 a\r\nSCRIPT FLUSH\r\n\
          FUNCTION LOAD \"#!lua name=l\\nredis.register_function('f', function(k) return k end)\"\r\n\
          FCALL f 1 a\r\nFUNCTION LIST LIBRARYNAME l* WITHCODE\r\nFUNCTION DUMP\r\nFUNCTION DELETE l\r\n",
    ];
    seeds.map(<[u8]>::to_vec).into()
}

/// Restores the input as a value and as function libraries, after appending a valid checksum.
///
/// # Panics
/// If a restored value cannot be dumped and restored again.
pub fn restore(data: &[u8]) {
    let restore = |payload: &[u8]| {
        let requests = [request([b"RESTORE", b"key", b"0", payload]), request([b"DUMP", b"key"])];
        execute(&requests, SCRIPT_LIMITS)
    };
    let payload = coracle_rdb::fuzzing::with_checksum(data);
    execute(&[request([b"FUNCTION", b"RESTORE", &payload])], SCRIPT_LIMITS);
    if let [first, Reply::Bulk(dumped)] = &restore(&payload)[..] {
        assert_eq!(*first, Reply::OK, "a failed RESTORE has created the key");
        assert!(restore(dumped).first().is_none_or(|reply| *reply == Reply::OK), "the dump cannot be restored");
    }
}

/// Runs the input as a script and as a function library.
///
/// # Panics
/// If it changes what a later script sees.
pub fn script(data: &[u8]) {
    let library = [b"#!lua name=fuzz\n", data].concat();
    let load = request([b"FUNCTION", b"LOAD", &library]);
    let probe = b"local n = 0 for _, t in pairs({_G, redis, string, cjson}) do for _ in pairs(t) do n = n + 1 end end \
        return cjson.encode({n, #KEYS, 1 / 3, ('a'):rep(2), redis.call('get', 'absent')})";
    let expected = evaluate(probe, b"");
    assert!(matches!(expected, Reply::Bulk(_)), "the probe has failed: {expected:?}");
    execute(&[request([b"EVAL", data, b"1", b"key", b"5"]), load, request([b"FCALL", b"f", b"0"])], SCRIPT_LIMITS);
    assert_eq!(evaluate(probe, b""), expected, "a script has changed the sandbox");
}

/// Returns the seed corpus for [`script`].
pub fn script_seeds() -> Vec<Vec<u8>> {
    let seeds = [
        "local n = redis.call('incrby', KEYS[1], ARGV[1]) if n > 3 then return {err = 'ERR ' .. n / 7} end return {n}",
        "#!lua flags=no-writes\nredis.setresp(3) return {map = {a = {double = 1.5}}}, redis.pcall('hgetall', 'h')",
        "local t = {} for w in ('a,b'):gmatch('[^,]+') do t[#t + 1] = w:gsub('%a', '%0\\x') end table.sort(t) \
         return string.format('%5s %d', table.concat(t, 0.5), math.random(9)) --[=[ end ]=]",
        "local t = setmetatable({}, {__index = function(_, k) error({err = k}) end}) \
         return {pcall(function(...) return t.x .. -#{...} end, 1)}, xpcall(error, tostring), rawset(_G, 'a', 1)",
        "local f = coroutine.wrap(function(a) for i = 1, 3 do a = coroutine.yield(a ^ i) end end) return {f(2), f(3)}",
        "cjson.encode_number_precision(3) return struct.pack('>I2', bit.bor(1, 8)) .. cmsgpack.pack(cjson.decode('[1]'))",
        "redis.register_function{function_name = 'f', callback = function() return unpack({1}) end, flags = {'allow-oom'}}",
    ];
    seeds.map(|seed| seed.as_bytes().to_vec()).into()
}

/// Passes the input to `cjson`, `cmsgpack`, `struct`, or `bit` and the pattern matcher, as its first byte selects.
///
/// # Panics
/// If a decoded value does not survive a round trip.
pub fn script_libraries(data: &[u8]) {
    const CHECK: &[u8] = b"
        local function same(a, b)
            if type(a) ~= 'table' or type(b) ~= 'table' then return tostring(a) == tostring(b) or a == b end
            for k, v in pairs(a) do if type(k) ~= 'table' and not same(v, b[k]) then return false end end
            return true
        end
        local function depth(v)
            local max = 0
            for _, inner in pairs(type(v) == 'table' and v or {}) do max = math.max(max, depth(inner)) end
            return max + 1
        end
        local which, input = (ARGV[1]:byte() or 0) % 4, ARGV[1]:sub(2)
        local format, data = input:match('^(%Z*)%z?(.*)')
        if which == 0 then
            local ok, value = pcall(cjson.decode, input)
            local is_encoded, text = pcall(cjson.encode, value)
            return not ok or not is_encoded or same(value, cjson.decode(text))
        elseif which == 1 then
            pcall(cmsgpack.unpack_limit, input, 2, 1)
            local ok, value = pcall(cmsgpack.unpack, input)
            return not ok or depth(value) > 16 or same(value, cmsgpack.unpack(cmsgpack.pack(value)))
        elseif which == 2 then
            pcall(struct.size, format)
            pcall(function() return struct.pack(format, struct.unpack(format, data)) end)
        else
            for _, f in pairs(bit) do pcall(f, format, data) end
            pcall(string.find, data, format, #format - 8)
            local ok, same_text = pcall(string.gsub, data, format, '%0')
            return not ok or same_text == data
        end
        return true";
    let reply = evaluate(CHECK, data);
    assert!(matches!(reply, Reply::Integer(1) | Reply::Refusal(_)), "{reply:?}");
}

/// Returns the seed corpus for [`script_libraries`].
pub fn script_libraries_seeds() -> Vec<Vec<u8>> {
    let seeds: [&[u8]; 6] = [
        b"\0{\"a\": [1, -2.5e3, true, null, {}], \"b\\n\": \"\\u00e9\\ud83d\\ude00\\/\"}",
        b"\0[0x1f, +1, 01, -inf, nan, [[\"\xff\"]]]",
        b"\x01\x83\xa1a\x93\x01\xd1\xff\x00\xca\x3f\xc0\0\0\x02\xc3\xd9\x01b\xdc\0\x01\xcf\0\0\0\x01\0\0\0\0",
        b"\x02>!4 bi3Hxc2s\0\x01\0\0\x02\x03\x04\x05\x06\x07\x08\x09ab\0cd\0",
        b"\x02<Bc0dI16f\0\x02ab0123456789abcdef0123456789ab",
        b"\x030x12345678\0-4",
    ];
    seeds.map(<[u8]>::to_vec).into()
}

fn request<const N: usize>(words: [&[u8]; N]) -> Request {
    words.map(Bytes::copy_from_slice).into()
}

/// Runs a trusted script, whose result must not depend on the machine's speed.
fn evaluate(script: &[u8], argument: &[u8]) -> Reply {
    let limits = Limits { timeout: Duration::from_secs(60), ..SCRIPT_LIMITS };
    execute(&[request([b"EVAL_RO", script, b"0", argument])], limits).pop().unwrap_or(Reply::Null)
}

/// Executes requests on an empty store, until one exhausts its budget. Returns their replies.
fn execute(requests: &[Request], limits: Limits) -> Vec<Reply> {
    let hub = Arc::new(Hub::new(Level::new(Arc::new(MemoryKv::new())), Arc::default()));
    let scripts = Scripts { limits, ..Scripts::new(true) };
    let show_script_call = Box::new(|_, _: &[Bytes]| {});
    let services = Services {
        clock: Clock::default(),
        cursors: Cursors::default(),
        hub,
        scripts,
        show_script_call,
        survey_etcd: Box::new(|| Box::pin(async { Vec::new() })),
    };
    let settings = Settings::new(&Empty, &services.clock);
    let settings = Settings { budget: 5 * cpu::BUDGET, has_events: true, ..settings };
    let mut db = Db::new(settings, 0);
    let mut replies = Vec::new();
    for request in requests {
        let outcome = command::find(request).map_err(Failure::Command).and_then(|spec| {
            assert!(spec.keys.positions(request).unwrap_or_default().iter().all(|at| *at < request.len()));
            command::call(&mut db, &services, spec, request)
        });
        let (Ok(reply) | Err(Failure::Command(reply) | Failure::Blocked(_, reply))) = outcome else { break };
        for protocol in [Protocol::Two, Protocol::Three] {
            let mut out = Vec::new();
            reply.encode(protocol, &mut out);
            assert!(out.ends_with(b"\r\n"));
        }
        replies.push(reply);
    }
    replies
}

/// A store without rows. Commands see earlier commands' writes through their [`Db`].
struct Empty;

impl Source for Empty {
    fn get(&self, _: &Bytes) -> Result<Option<(Bytes, Revision)>> {
        Ok(None)
    }

    fn expiry(&self, _: &Bytes) -> Result<Option<Expiry>> {
        Ok(None)
    }

    fn lease_deadline(&self, _: &Bytes) -> Result<Option<Duration>> {
        Ok(None)
    }

    fn page(&self, _: &KeyRange, _: bool, _: usize) -> Result<ScanPage> {
        Ok(ScanPage::default())
    }

    fn key_count(&self, _: u32) -> Result<Option<KeyCount>> {
        Ok(None)
    }

    fn times(&self) -> Result<(Duration, Duration)> {
        Ok((Duration::ZERO, Duration::ZERO))
    }
}

/// Returns the requests before the first error.
fn decode<'a>(pieces: impl IntoIterator<Item = &'a [u8]>) -> Vec<Request> {
    let mut decoder = Decoder::new(LIMITS);
    let mut input = BytesMut::new();
    let mut requests = Vec::new();
    for piece in pieces {
        input.extend_from_slice(piece);
        loop {
            match decoder.decode(&mut input) {
                Ok(Some(request)) => requests.push(request),
                Ok(None) => break,
                Err(_) => return requests,
            }
        }
    }
    requests
}
