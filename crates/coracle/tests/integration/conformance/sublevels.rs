//! Sublevels: their prefixes, their isolation, and the order of typed keys.

use bytes::Bytes;
use coracle::level::{
    Error, Key, Prefix, Result, Sublevel,
    codec::{Counter, Json},
    handle::{SublevelChange, SublevelPath},
};

use super::case::{Case, Scope, Texts, all_keys, functions, keys};

/// Names, their separator, and the prefix of the sublevel.
const PREFIXES: &[(&[&str], char, &str)] = &[
    (&["a"], '!', "!a!"),
    (&["a", "b"], '!', "!a!!b!"),
    (&["a", "b", "c"], '!', "!a!!b!!c!"),
    (&[""], '!', "!!"),
    (&["", "a"], '!', "!!!a!"),
    (&["!a"], '!', "!a!"),
    (&["a!!"], '!', "!a!"),
    (&["#"], '!', "!#!"),
    (&["~"], '!', "!~!"),
    (&["Users/of:2026_(x)"], '!', "!Users/of:2026_(x)!"),
    (&["a"], '#', "#a#"),
    (&["a", "b"], '/', "/a//b/"),
    (&["#a#"], '#', "#a#"),
];

/// Names with characters that sublevels cannot have, and their separator.
const INVALID: &[(&str, char)] = &[
    ("a!b", '!'),
    ("a\"b", '!'),
    ("a b", '!'),
    ("a\n", '!'),
    ("\0", '!'),
    ("\u{7f}", '!'),
    ("é", '!'),
    ("a#b", '#'),
    ("a$b", '#'),
    ("!a", '#'),
];

pub(super) fn cases() -> Vec<Case> {
    let prefixes = PREFIXES.iter().map(|row| Case::from_row("prefix of a sublevel", *row, prefix));
    let invalid = INVALID.iter().map(|row| Case::from_row("invalid name", *row, invalid_name));
    let functions = functions![
        sublevels_with_similar_names_are_separate,
        outer_sublevel_has_the_keys_of_inner_ones,
        clear_removes_inner_sublevels_only,
        path_opens_the_same_sublevel_as_single_steps,
        reads_of_several_keys_keep_their_order,
        keys_can_have_any_bytes,
        scans_end_with_the_sublevel,
        seeks_end_with_the_sublevel,
        batch_changes_several_sublevels_together,
        transaction_changes_several_sublevels_together,
        watch_reports_only_the_sublevel,
        integers_sort_by_their_values,
        tuples_sort_by_their_elements,
        text_sorts_by_its_bytes,
        values_have_their_own_types,
        key_of_another_type_is_an_error,
    ];
    prefixes.chain(invalid).chain(functions).collect()
}

async fn prefix(scope: Scope, row: (&'static [&'static str], char, &'static str)) -> Result<()> {
    let (names, separator, expected) = row;
    let path = SublevelPath::new(names.iter().copied()).separator(separator);
    let inner: Texts = scope.texts().sublevel(path)?;
    let key = format!("{}{expected}k", scope.prefix());
    assert_eq!(inner.prefix(), &key.as_bytes()[..key.len() - 1]);
    inner.put("k", "1").await?;
    assert_eq!(scope.db.get(&key).await?.expect("the key exists"), "1");
    scope.db.put(&key, "2").await?;
    assert_eq!(inner.get("k").await?.as_deref(), Some("2"));
    Ok(())
}

async fn invalid_name(scope: Scope, (name, separator): (&'static str, char)) -> Result<()> {
    let opened = scope.texts().sublevel::<String, String>(SublevelPath::new([name]).separator(separator));
    assert_eq!(opened.err(), Some(Error::InvalidName(name.to_owned())));
    Ok(())
}

async fn sublevels_with_similar_names_are_separate(scope: Scope) -> Result<()> {
    const NAMES: [&str; 6] = ["", "#", "a", "a#", "aa", "b"];
    for name in NAMES {
        let inner: Texts = scope.texts().sublevel(name)?;
        inner.put("k", name).await?;
        inner.put(name, "").await?;
    }
    for name in NAMES {
        let inner: Texts = scope.texts().sublevel(name)?;
        assert_eq!(inner.get("k").await?.as_deref(), Some(name));
        assert_eq!((inner.count(..).await?, inner.contains_key(name).await?), (2, true));
        inner.del("k").await?;
        assert_eq!(all_keys(&inner).await?, name);
    }
    Ok(())
}

async fn outer_sublevel_has_the_keys_of_inner_ones(scope: Scope) -> Result<()> {
    let outer = scope.texts();
    let inner: Texts = outer.sublevel("a")?;
    inner.put("1", "inner").await?;
    outer.put("1", "outer").await?;
    assert_eq!(outer.scan(..).keys().collect_all().await?, ["!a!1", "1"]);
    assert_eq!(inner.scan(..).collect_all().await?, [("1".to_owned(), "inner".to_owned())]);
    outer.del("!a!1").await?;
    assert_eq!((inner.get("1").await?, outer.get("1").await?.as_deref()), (None, Some("outer")));
    Ok(())
}

async fn clear_removes_inner_sublevels_only(scope: Scope) -> Result<()> {
    let outer = scope.texts();
    let [a, ab, b]: [Texts; 3] = [outer.sublevel("a")?, outer.sublevel(["a", "b"])?, outer.sublevel("b")?];
    for texts in [&outer, &a, &ab, &b] {
        texts.put("k", "").await?;
    }
    assert_eq!(a.clear(..).await?, 2);
    assert_eq!((ab.count(..).await?, all_keys(&outer).await?.as_str()), (0, "!b!kk"));
    assert_eq!(outer.clear(..).await?, 2);
    assert!(!b.contains_key("k").await?);
    Ok(())
}

async fn path_opens_the_same_sublevel_as_single_steps(scope: Scope) -> Result<()> {
    let at_once: Texts = scope.texts().sublevel(["a", "b"])?;
    let in_steps: Texts = scope.texts().sublevel::<String, String>("a")?.sublevel("b")?;
    at_once.put("k", "v").await?;
    assert_eq!(in_steps.get("k").await?.as_deref(), Some("v"));
    assert_eq!((at_once.path(), at_once.prefix()), (in_steps.path(), in_steps.prefix()));
    assert_eq!(at_once.path()[1..], ["a", "b"]);
    Ok(())
}

async fn reads_of_several_keys_keep_their_order(scope: Scope) -> Result<()> {
    let texts = scope.filled("abc").await?;
    assert_eq!(texts.get_many(["c", "", "a", "c"]).await?, [Some("C"), None, Some("A"), Some("C")].map(owned));
    assert_eq!(texts.contains_many(["c", "", "a"]).await?, [true, false, true]);
    assert_eq!(texts.get_many([""; 0]).await?, []);
    Ok(())
}

fn owned(text: Option<&str>) -> Option<String> {
    text.map(str::to_owned)
}

async fn keys_can_have_any_bytes(scope: Scope) -> Result<()> {
    let inner: Sublevel = scope.texts().sublevel("a")?;
    let next: Sublevel = scope.texts().sublevel("b")?;
    next.put("", "").await?;
    let sorted = [&b""[..], b"\0", b"!", b"!a!", b"\"", b"\xff", b"\xff\xff\xff"].map(Bytes::from_static);
    for key in &sorted {
        inner.put(key, key).await?;
    }
    assert_eq!(inner.scan(..).keys().collect_all().await?, sorted);
    assert_eq!(inner.scan(..).reverse().limit(1).values().collect_all().await?, sorted[6..]);
    assert_eq!((inner.clear(..).await?, next.count(..).await?), (7, 1));
    Ok(())
}

/// Writes keys into three sublevels, and returns the one in the middle.
async fn between_others(scope: &Scope) -> Result<Texts> {
    for name in ["a", "b", "c"] {
        let inner: Texts = scope.texts().sublevel(name)?;
        for key in ["1", "2", "3"] {
            inner.put(key, name).await?;
        }
    }
    scope.texts().sublevel("b")
}

async fn scans_end_with_the_sublevel(scope: Scope) -> Result<()> {
    let inner = between_others(&scope).await?;
    assert_eq!(inner.scan("2"..).keys().collect_all().await?, keys("23"));
    assert_eq!(inner.scan(..="2").reverse().keys().collect_all().await?, keys("21"));
    assert_eq!(inner.scan(..).keys().after("3").collect_all().await?, keys(""));
    assert_eq!(inner.scan(..).reverse().keys().after("1").collect_all().await?, keys(""));
    assert_eq!(inner.scan(..).values().collect_all().await?, keys("bbb"));
    Ok(())
}

async fn seeks_end_with_the_sublevel(scope: Scope) -> Result<()> {
    let inner = between_others(&scope).await?;
    for (is_reverse, target, expected) in
        [(false, "4", ""), (false, "", "123"), (false, "3", "3"), (true, "4", "321"), (true, "0", ""), (true, "1", "1")]
    {
        let scan = inner.scan(..).keys();
        let mut scan = if is_reverse { scan.reverse() } else { scan };
        scan.seek(target);
        assert_eq!(scan.collect_all().await?, keys(expected), "{target} {is_reverse}");
    }
    Ok(())
}

async fn batch_changes_several_sublevels_together(scope: Scope) -> Result<()> {
    let names: Sublevel<u64, String> = scope.texts().sublevel("names")?;
    let ids: Sublevel<String, u64> = scope.texts().sublevel("ids")?;
    ids.put("old", 7).await?;
    let mut batch = scope.db.batch();
    batch.sublevel(&names).put(7, "new")?;
    batch.sublevel(&ids).put("new", 7)?.del("old")?;
    let mut watch = scope.db.watch(Prefix(scope.prefix())).await?;
    let revision = scope.db.write(batch).await?.revision;
    let changes = watch.next().await.expect("the watch goes on")?;
    assert_eq!((changes.revision, changes.changes.len()), (revision, 3));
    assert_eq!(names.get(7).await?.as_deref(), Some("new"));
    assert_eq!(ids.scan(..).collect_all().await?, [("new".to_owned(), 7)]);
    Ok(())
}

async fn transaction_changes_several_sublevels_together(scope: Scope) -> Result<()> {
    let from: Sublevel<String, u64> = scope.texts().sublevel("from")?;
    let to: Sublevel<String, u64> = scope.texts().sublevel("to")?;
    from.put("a", 5).await?;
    let (source, target) = (&from, &to);
    let moved = scope.db.transaction(|txn| async move {
        let count = txn.sublevel(source).get("a").await?.unwrap_or_default();
        txn.sublevel(source).del("a")?;
        txn.sublevel(target).put("a", count)?;
        Ok(count)
    });
    assert_eq!(moved.await?, 5);
    assert_eq!((from.get("a").await?, to.get("a").await?), (None, Some(5)));
    Ok(())
}

async fn watch_reports_only_the_sublevel(scope: Scope) -> Result<()> {
    let numbers: Sublevel<u32, String> = scope.texts().sublevel("b")?;
    let mut watch = numbers.watch(1..).await?;
    scope.texts().put("1", "").await?;
    for number in 0..3 {
        numbers.put(number, "v").await?;
    }
    for key in 1..3 {
        let changes = watch.next().await.expect("the watch goes on")?.changes;
        assert_eq!(changes, [SublevelChange::Put { key, value: "v".to_owned() }]);
    }
    Ok(())
}

async fn integers_sort_by_their_values(scope: Scope) -> Result<()> {
    let signed: Sublevel<i64, ()> = scope.texts().sublevel("signed")?;
    let unsigned: Sublevel<u16, ()> = scope.texts().sublevel("unsigned")?;
    for number in [3, i64::MAX, -1, 256, 0, i64::MIN, -256] {
        signed.put(number, ()).await?;
    }
    for number in [256, 3, u16::MAX, 0] {
        unsigned.put(number, ()).await?;
    }
    let sorted = [i64::MIN, -256, -1, 0, 3, 256, i64::MAX];
    assert_eq!(signed.scan(..).keys().collect_all().await?, sorted);
    assert_eq!(signed.scan(-255..=3).keys().collect_all().await?, sorted[2..5]);
    assert_eq!(unsigned.scan(..).reverse().keys().collect_all().await?, [u16::MAX, 256, 3, 0]);
    Ok(())
}

async fn tuples_sort_by_their_elements(scope: Scope) -> Result<()> {
    let scores: Sublevel<(String, i32), ()> = scope.open();
    let sorted = [("", 1), ("a", -5), ("a", 3), ("a\0", 0), ("a\0b", 0), ("ab", -9), ("b", 0)];
    for key in sorted.iter().rev() {
        scores.put(*key, ()).await?;
    }
    let sorted = sorted.map(|(name, score)| (name.to_owned(), score));
    assert_eq!(scores.scan(..).keys().collect_all().await?, sorted);
    assert_eq!(scores.scan(Prefix("a")).keys().collect_all().await?, sorted[1..3]);
    assert_eq!(scores.scan(("a", 0)..("b", 0)).keys().collect_all().await?, sorted[2..6]);
    assert_eq!(scores.count(Key(("a", 3))).await?, 1);
    Ok(())
}

async fn text_sorts_by_its_bytes(scope: Scope) -> Result<()> {
    let texts = scope.texts();
    let sorted = ["", "B", "a", "aa", "b", "ä", "日本", "🛶"];
    for key in sorted.iter().rev() {
        texts.put(key, key).await?;
    }
    assert_eq!(texts.scan(..).keys().collect_all().await?, sorted);
    assert_eq!(texts.scan("c"..).values().collect_all().await?, sorted[5..]);
    Ok(())
}

async fn values_have_their_own_types(scope: Scope) -> Result<()> {
    let lists: Sublevel<String, Json<Vec<u32>>> = scope.texts().sublevel("lists")?;
    let counters: Sublevel<String, Counter> = scope.texts().sublevel("counters")?;
    lists.put("a", vec![1, 2]).await?;
    assert_eq!(lists.get("a").await?, Some(vec![1, 2]));
    assert_eq!(scope.texts().get("!lists!a").await?.as_deref(), Some("[1,2]"));
    counters.put("a", 40).await?;
    assert_eq!((counters.increment("a", 2).await?, counters.get("a").await?), (42, Some(42)));
    assert_eq!(scope.texts().get("!counters!a").await?.as_deref(), Some("42"));
    Ok(())
}

async fn key_of_another_type_is_an_error(scope: Scope) -> Result<()> {
    scope.filled("a").await?;
    let numbers: Sublevel<u64, String> = scope.open();
    let mut scan = numbers.scan(..);
    match scan.next().await.expect("the scan has an entry") {
        Err(Error::Codec(_)) => {}
        Err(error) => return Err(error),
        Ok(entry) => panic!("{entry:?} was decoded"),
    }
    assert!(scan.next().await.is_none());
    Ok(())
}
