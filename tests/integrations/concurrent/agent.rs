//! A host that uses `brickraft-client`: one client, and a thread for each worker that connects to a Unix socket.
//!
//! A request is a line of JSON, `[NAME, ARGUMENT...]`, for a method of `Mount` in `access.py`. The reply is the line `[0, RESULT]` or
//! `[ERRNO, MESSAGE]`. The result of `pread` is a length, and that many bytes follow the line.

use brickraft_client::{Builder, Client, File, LockKind, OpenOptions, errno};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::fs::FileExt;
use std::os::unix::net::{UnixListener, UnixStream};

/// Serves until the process is killed.
pub fn serve(source: &str, socket: &str) -> ! {
    let client = Builder::new(source).umask(0).connect().expect("connect to the volume");
    let listener = UnixListener::bind(socket).expect("bind");
    loop {
        let (stream, _) = listener.accept().expect("accept");
        let worker = Worker { client: client.clone(), files: BTreeMap::new() };
        std::thread::spawn(move || worker.serve(&stream).expect("talk to a worker"));
    }
}

struct Worker {
    client: Client,
    files: BTreeMap<u64, File>,
}

impl Worker {
    fn serve(mut self, mut stream: &UnixStream) -> io::Result<()> {
        for line in BufReader::new(stream).lines() {
            let mut data = Vec::new();
            let reply = match self.execute(&serde_json::from_str(&line?)?, &mut data) {
                Ok(result) => [format!("[0, {result}]\n").into_bytes(), data].concat(),
                Err(error) => format!("{}\n", json!([errno(&error).unwrap_or(-1), error.to_string()])).into_bytes(),
            };
            stream.write_all(&reply)?;
        }
        Ok(())
    }

    fn execute(&mut self, request: &Value, data: &mut Vec<u8>) -> io::Result<Value> {
        let text = |at: usize| request[at].as_str().expect("a string");
        let number = |at: usize| request[at].as_u64().expect("a number");
        let (file, range) = (|| &self.files[&number(1)], || number(4)..number(4) + number(3));
        match text(0) {
            "open" => {
                let descriptor = self.files.last_key_value().map_or(0, |(last, _)| last + 1);
                self.files.insert(descriptor, self.client.open_with(text(1), options(text(2)))?);
                return Ok(descriptor.into());
            }
            "pread" => {
                *data = vec![0; number(2) as usize];
                let len = file().read_at(data, number(3))?;
                data.truncate(len);
                return Ok(len.into());
            }
            "listdir" => return self.client.read_dir(text(1))?.map(|entry| Ok(entry?.file_name().display().to_string())).collect(),
            "size" => return Ok(file().metadata()?.len().into()),
            "close" => self.files.remove(&number(1)).expect("an open file").close()?,
            "pwrite" => file().write_all_at(text(2).as_bytes(), number(3))?,
            "append" => file().write_all(text(2).as_bytes())?,
            "fsync" => file().sync_all()?,
            "flock" if request[2] == true => file().lock()?,
            "flock" => file().unlock()?,
            "lockf" if request[2] == true => file().lock_range(range(), LockKind::Exclusive)?,
            "lockf" => file().unlock_range(range())?,
            "mkdir" => self.client.create_dir(text(1))?,
            "link" => self.client.hard_link(text(1), text(2))?,
            "rename" => self.client.rename(text(1), text(2))?,
            _ => panic!("unknown request {request}"),
        }
        Ok(Value::Null)
    }
}

fn options(mode: &str) -> OpenOptions {
    let options = OpenOptions::new();
    match mode {
        "read" => options.read(true),
        "update" => options.read(true).write(true),
        "append" => options.append(true),
        "create" => options.write(true).create(true).truncate(true),
        "exclusive" => options.write(true).create_new(true),
        _ => panic!("unknown mode {mode}"),
    }
}
