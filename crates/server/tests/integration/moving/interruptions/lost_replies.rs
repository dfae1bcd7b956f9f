//! Copies in which a write is not answered.

use super::*;

/// Lets `act` replace the reply that contains `reply`, once a request has contained `request`.
fn on_reply(server: &str, request: &'static str, reply: &'static str, act: fn(&mut Vec<u8>) -> Action) -> Proxy {
    let mut markers = vec![reply, request];
    silent_proxy(server, move |bytes| {
        let is_found = markers.pop_if(|marker| find(bytes, marker).is_some()).is_some();
        if is_found && markers.is_empty() { act(bytes) } else { Action::Forward }
    })
}

/// Closes the connection instead of reporting that the list `marker` has three elements.
fn lose_reply(server: &str) -> Proxy {
    on_reply(server, "marker", ":3\r\n", |_| Action::Close)
}

fn lose_request(server: &str) -> Proxy {
    proxy_once(server, "marker", || Action::Close)
}

#[track_caller]
fn expect_only_marker(port: &mut Port) {
    assert_eq!(port.query::<Vec<String>>("KEYS *"), ["marker"]);
    assert_eq!(port.query::<Vec<String>>("LRANGE marker 0 -1"), ["a", "b", "c"]);
}

#[test]
fn unanswered_batch_is_applied_once_in_both_directions() {
    require!(has_redis());
    let (mut redis, _server) = start_redis();
    let (mut port, _node) = start_node_with(&[]);
    redis.run(&["RPUSH marker a b c"]);
    let library = "#!lua name=lib\nredis.register_function('f', function() return 7 end)";
    redis::cmd("FUNCTION").arg("LOAD").arg(library).exec(&mut redis.connection).unwrap();
    let reply_unknown = |server: &str| {
        on_reply(server, "marker", ":3\r\n", |bytes| {
            bytes.truncate(find(bytes, "*").unwrap());
            bytes.extend(b"-UNKNOWN timed out\r\n");
            Action::Forward
        })
    };
    for proxy in [lose_request, lose_reply, reply_unknown] {
        let (code, out, err) = run(&["import", "redis", &redis.address, "--to", &proxy(&port.address).endpoint()]);
        assert_eq!((code, &*out), (0, "imported 1 key and 1 function library\n"), "{err}");
        expect_only_marker(&mut port);
        redis.run(&["FLUSHALL", "FUNCTION FLUSH"]);
        let (code, _, err) = run(&["export", "redis", &proxy(&redis.address).endpoint(), "--from", &port.address]);
        assert_eq!(code, 0, "{err}");
        expect_only_marker(&mut redis);
        port.run(&["FLUSHALL", "FUNCTION FLUSH"]);
    }
}

#[test]
fn batch_that_arrives_after_its_retry_on_a_fallback_has_no_effect() {
    require!(has_redis());
    let (mut source, _server) = start_redis();
    let (mut port, _node) = start_node();
    source.run(&["RPUSH marker a b c"]);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let addresses = format!("{},{}", listener.local_addr().unwrap(), port.address);
    let mut importer = Importer(coracle(&["import", "redis", &source.address, "--to", &addresses]).spawn().unwrap());
    let (mut client, _) = listener.accept().unwrap();
    drop(listener);
    // Relays one request at a time, and withholds `EXEC`.
    let mut parser = redis::Parser::new();
    let mut upstream = TcpStream::connect(&port.address).unwrap();
    let mut exchange = |words: &[String]| {
        upstream.write_all(&redis::Cmd::new().arg(words).get_packed_command()).unwrap();
        let mut reply = Vec::new();
        while redis::parse_redis_value(&reply).is_err() {
            let mut buffer = [0; 4096];
            let len = upstream.read(&mut buffer).unwrap();
            assert!(len > 0);
            reply.extend(&buffer[..len]);
        }
        reply
    };
    let exec = loop {
        let words = Vec::<String>::from_redis_value(parser.parse_value(&mut client).unwrap()).unwrap();
        if words == ["EXEC"] {
            break words;
        }
        client.write_all(&exchange(&words)).unwrap();
    };
    drop(client);
    assert!(importer.0.wait().unwrap().success());
    assert_eq!(exchange(&exec), b"*-1\r\n");
    expect_only_marker(&mut port);
}

#[test]
fn lost_reply_does_not_hide_a_rejected_key() {
    require!(has_redis());
    let (mut source, _server) = start_redis();
    let (mut port, _node) = start_node();
    source.run(&["RPUSH marker a b c", "SET !redis!x 1"]);
    source.script("redis.call('set', 'reserved', '\\0redis hash\\0')");
    let (code, _, err) = run(&["import", "redis", &source.address, "--to", &lose_reply(&port.address).endpoint()]);
    assert!(code == 65 && err.contains("\"!redis!x\": may differ") && err.contains("2 problems"), "{code} {err}");
    expect_only_marker(&mut port);
}

#[test]
fn unanswered_change_is_applied_once_and_no_checkpoint_is_swapped_away() {
    require!(has_redis());
    let (mut source, _server) = start_redis();
    let (mut port, _node) = start_node_with(&[]);
    let proxy = lose_reply(&port.address);
    let (importer, ..) = follow_with(&source.address, &proxy.endpoint(), &[]);
    source.run(&["MULTI", "SET old 1", "FLUSHALL", "RPUSH marker a b c", "SWAPDB 0 1", "EXEC"]);
    assert_eq!((switch_over(importer), port.query::<u64>("DBSIZE")), (Some(0), 0));
    port.run(&["SELECT 1"]);
    expect_only_marker(&mut port);
}

#[test]
fn user_without_rights_to_a_checkpoint_fails_only_if_a_reply_is_lost() {
    require!(has_redis());
    let (mut port, _node) = start_node();
    let (mut back, _server) = start_redis();
    port.run(&["RPUSH marker a b c"]);
    for rights in ["resetkeys ~marker", "allkeys -watch"] {
        back.run(&[&format!("ACL SETUSER default {rights}")]);
        let proxy = lose_reply(&back.address);
        let export = ["export", "redis", &proxy.endpoint(), "--from", &port.address, "--overwrite"];
        let (code, _, err) = run(&export);
        assert!(code == 69 && err.contains("cannot tell whether"), "{code} {err}");
        assert_eq!(run(&export).0, 0);
        expect_only_marker(&mut back);
    }
}
