//! Compares the geospatial commands with those of a real Redis server.

use crate::sorted_sets::compare;

#[tokio::test]
async fn positions_are_those_of_redis() {
    compare(
        "GEOADD g 10.7522 59.9139 oslo 5.3221 60.3913 bergen 0 0 null 180 85.05112878 max -180 -85.05112878 min
        GEOADD g NX CH 1 1 oslo 18.9553 69.6492 tromso; GEOADD g XX CH 5.32 60.39 bergen 1 1 x; GEOADD g NX XX 1 1 x
        GEOADD g 1 1 x 2; GEOADD g GT 1 1 x; GEOADD g CH CH CH; GEOADD g 181 0 x; GEOADD g 0 inf x; GEOADD g x 0 x
        ZRANGE g 0 -1 WITHSCORES; GEOPOS g oslo null max min x; GEOPOS none x; GEOPOS g; GEOHASH g oslo null min max x
        GEODIST g oslo bergen; GEODIST g oslo tromso MI; GEODIST g oslo oslo ft; GEODIST g oslo x; GEODIST none a b
        GEODIST g oslo bergen yd; GEODIST g a b m m; SADD s a; GEOPOS s a; GEOADD s 1 1 a; GEORADIUS s x 0 1 m
        GEORADIUS g 10 60 500 km WITHCOORD WITHHASH WITHDIST DESC; GEORADIUS_RO g 10 60 5000 km COUNT 2
        GEORADIUS_RO g 10 60 5 km STORE d; GEORADIUS g 10 60 -1 km; GEORADIUS g 10 60 x km; GEORADIUS g 10 60 1 m ANY
        GEORADIUS g 10 60 1 m COUNT 0; GEORADIUS g 10 60 1 m STORE d WITHDIST; GEORADIUS g 10 60 500 km STORE d
        ZRANGE d 0 -1 WITHSCORES; GEORADIUSBYMEMBER g oslo 0 m STOREDIST d; ZRANGE d 0 -1 WITHSCORES
        GEORADIUSBYMEMBER_RO g x 1 m; GEORADIUSBYMEMBER none x x x; GEORADIUSBYMEMBER none x 1 m STORE d
        GEOSEARCH g FROMMEMBER oslo BYBOX 700 200 km ASC; GEOSEARCH g FROMMEMBER oslo FROMLONLAT 1 1 BYRADIUS 1 m
        geosearch g FROMMEMBER oslo ASC ASC ASC; geosearch g BYRADIUS 1 m ASC ASC; GEOSEARCH g BYBOX 1 -1 m ASC
        GEOSEARCH g BYBOX 1 1 m BYRADIUS 1 m; GEOSEARCH none FROMMEMBER x BYRADIUS 1 m
        GEOSEARCHSTORE d g FROMLONLAT 10 60 BYRADIUS inf km COUNT 3 STOREDIST; ZRANGE d 0 -1
        GEOSEARCHSTORE d g FROMLONLAT 10 60 BYRADIUS 1 km WITHHASH; GEOSEARCHSTORE d g FROMLONLAT 1 1 BYRADIUS 1 km",
    )
    .await;
}

#[tokio::test]
async fn searches_find_what_redis_finds_in_its_order() {
    let mut random = fastrand::Rng::with_seed(1);
    let mut requests = Vec::new();
    // The places include the antimeridian and both polar regions.
    let places = [(10.0, 50.0, 0.01), (180.0, -20.0, 3.0), (-60.0, 82.0, 3.0), (0.0, -70.0, 15.0), (0.0, 0.0, 85.0)];
    for (key, (longitude, latitude, spread)) in places.into_iter().enumerate() {
        let near = |random: &mut fastrand::Rng| {
            let [east, north] = [(); 2].map(|()| (2.0 * random.f64() - 1.0) * spread);
            format!("{} {}", (longitude + east + 180.0_f64).rem_euclid(360.0) - 180.0, latitude + north)
        };
        let members: String = (0..60).map(|name| format!(" {} {name}", near(&mut random))).collect();
        requests.push(format!("GEOADD {key}{members}"));
        for options in ["", "WITHDIST WITHCOORD", "COUNT 3 ANY", "COUNT 3 DESC"].repeat(4) {
            let [width, height] = [(); 2].map(|()| random.f64() * spread * 250.0);
            let search = format!("GEOSEARCH {key} FROMLONLAT {} {options}", near(&mut random));
            requests.push(format!("{search} BYRADIUS {width} km; {search} BYBOX {width} {height} km"));
        }
    }
    compare(&requests.join(";")).await;
}
