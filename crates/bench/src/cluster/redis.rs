//! A single Redis server, and a minimal client for any server with its protocol.

use std::path::Path;

use bytes::{Bytes, BytesMut};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use super::Failure;

/// A client with one connection, which sends one request at a time.
#[derive(Debug)]
pub(crate) struct Client {
    stream: TcpStream,
    buffer: BytesMut,
}

impl Client {
    pub(crate) async fn connect(endpoint: &str) -> Result<Client, Failure> {
        let stream = TcpStream::connect(endpoint).await?;
        stream.set_nodelay(true)?;
        Ok(Client { stream, buffer: BytesMut::new() })
    }

    pub(crate) async fn put(&mut self, key: Bytes, value: Bytes) -> Result<(), Failure> {
        self.put_all(&[(key, value)]).await
    }

    /// Sends all puts at once, and waits for all replies.
    pub(crate) async fn put_all(&mut self, entries: &[(Bytes, Bytes)]) -> Result<(), Failure> {
        let mut requests = Vec::new();
        for (key, value) in entries {
            add_request(&mut requests, &[b"SET", key, value]);
        }
        self.stream.write_all(&requests).await?;
        for _ in entries {
            match self.line().await?.as_slice() {
                b"+OK" => {}
                other => return Err(format!("the server returned {}", String::from_utf8_lossy(other)).into()),
            }
        }
        Ok(())
    }

    /// Returns the length of the value.
    pub(crate) async fn get(&mut self, key: Bytes) -> Result<Option<usize>, Failure> {
        let mut request = Vec::new();
        add_request(&mut request, &[b"GET", &key]);
        self.stream.write_all(&request).await?;
        let line = String::from_utf8(self.line().await?)?;
        let Some(length) = line.strip_prefix('$') else { return Err(format!("the server returned {line}").into()) };
        let Ok(length) = length.parse::<usize>() else { return Ok(None) };
        self.take(length + 2).await?;
        Ok(Some(length))
    }

    /// Sends a command, and skips its reply unless that is an error or nil.
    pub(crate) async fn call(&mut self, words: &[&str]) -> Result<(), Failure> {
        let mut request = Vec::new();
        add_request(&mut request, &words.iter().map(|word| word.as_bytes()).collect::<Vec<_>>());
        self.stream.write_all(&request).await?;
        let mut remaining = 1;
        while remaining > 0 {
            let line = String::from_utf8(self.line().await?)?;
            match line.split_at_checked(1).map(|(kind, rest)| (kind, rest.parse::<usize>())) {
                Some(("+" | ":", _)) => {}
                Some(("$", Ok(length))) => drop(self.take(length + 2).await?),
                Some(("*", Ok(length))) => remaining += length,
                _ => return Err(format!("the server returned {line}").into()),
            }
            remaining -= 1;
        }
        Ok(())
    }

    /// Reads up to the next end of a line.
    async fn line(&mut self) -> Result<Vec<u8>, Failure> {
        loop {
            if let Some(end) = self.buffer.windows(2).position(|bytes| bytes == b"\r\n") {
                let mut line = self.take(end + 2).await?;
                line.truncate(end);
                return Ok(line);
            }
            self.read().await?;
        }
    }

    async fn take(&mut self, length: usize) -> Result<Vec<u8>, Failure> {
        while self.buffer.len() < length {
            self.read().await?;
        }
        Ok(self.buffer.split_to(length).to_vec())
    }

    async fn read(&mut self) -> Result<(), Failure> {
        self.buffer.reserve(16 << 10);
        match self.stream.read_buf(&mut self.buffer).await? {
            0 => Err("the server closed the connection".into()),
            _ => Ok(()),
        }
    }
}

fn add_request(requests: &mut Vec<u8>, words: &[&[u8]]) {
    requests.extend_from_slice(format!("*{}\r\n", words.len()).as_bytes());
    for word in words {
        requests.extend_from_slice(format!("${}\r\n", word.len()).as_bytes());
        requests.extend_from_slice(word);
        requests.extend_from_slice(b"\r\n");
    }
}

/// Returns the arguments of a server that syncs before it responds.
pub(crate) fn arguments(dir: &Path, port: u16) -> Vec<String> {
    let port = port.to_string();
    let dir = dir.display().to_string();
    let words = ["--bind", "127.0.0.1", "--port", &port, "--dir", &dir, "--save", "", "--appendonly", "yes"];
    words.into_iter().chain(["--appendfsync", "always"]).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn responses_are_read_completely() {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let endpoint = listener.local_addr().unwrap().to_string();
        let server = tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = [0; 27];
            stream.read_exact(&mut request).await.unwrap();
            stream.write_all(b"+OK\r\n$3\r\na\r\n\r\n$-1\r\n*2\r\n:1\r\n$1\r\na\r\n-ERR no\r\n").await.unwrap();
            // Keep the connection open until the client has read everything.
            (stream, request)
        });
        let mut client = Client::connect(&endpoint).await.unwrap();
        client.put("k".into(), "v".into()).await.unwrap();
        let (_stream, request) = server.await.unwrap();
        assert_eq!(&request, b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$1\r\nv\r\n");
        assert_eq!(client.get("k".into()).await.unwrap(), Some(3));
        assert_eq!(client.get("k".into()).await.unwrap(), None);
        client.call(&["EVAL"]).await.unwrap();
        assert!(client.put("k".into(), "v".into()).await.unwrap_err().to_string().contains("ERR no"));
    }
}
