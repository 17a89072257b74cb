//! Writes and reads the objects of a backup, with checksums and optional encryption.
//!
//! ```text
//! header  "actd-backup" | version: 1 | is encrypted: 0 or 1 | salt: 32 bytes
//! frame   length: u32 | is last: 0 or 1 | block of records, with a tag of 16 bytes if encrypted | checksum: u64
//! ```
//!
//! Numbers are little-endian. The checksum (XXH3) covers the frame, its number, the header and the object's name. So it
//! also detects objects that were cut off or renamed. Encryption is AES-256-GCM. Each object has its own key, which is
//! derived from the key file, the salt and the name. The nonce is the number of the frame.

use aws_lc_rs::{aead, hkdf, hmac};
use bytes::{Buf, Bytes};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::{
    Error,
    catalog::Object,
    record::{self, Record},
    target::{Download, Target, Upload},
};

const MAGIC: &[u8] = b"actd-backup";
const VERSION: u8 = 1;
const SALT_BYTES: usize = 32;
const HEADER_BYTES: usize = MAGIC.len() + 2 + SALT_BYTES;
const FRAME_HEAD_BYTES: usize = 5;
const CHECKSUM_BYTES: usize = 8;
const KEY_BYTES_MIN: usize = 32;

/// The content of a key file.
pub struct Key(Vec<u8>);

impl Key {
    /// Reads a key file. Returns `None` if `path` is empty.
    pub fn read(path: &str) -> Result<Option<Self>, Error> {
        if path.is_empty() {
            return Ok(None);
        }
        let failed = |reason: String| Error::Failed(format!("cannot use the key file {path}: {reason}"));
        let content = std::fs::read(path).map_err(|e| failed(e.to_string()))?;
        // Editors and shells add and remove line breaks.
        let key = content.trim_ascii();
        if key.len() < KEY_BYTES_MIN {
            return Err(failed(format!(
                "it is shorter than {KEY_BYTES_MIN} bytes; create one with `openssl rand -hex 32`"
            )));
        }
        Ok(Some(Self(key.to_vec())))
    }

    /// Returns a number by which members compare their keys. It does not reveal the key.
    pub fn hash(&self) -> u32 {
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &self.0), MAGIC);
        tag.as_ref().get_u32()
    }
}

/// Protects and checks the frames of one object.
struct Frames {
    cipher: Option<aead::LessSafeKey>,
    checksum_seed: u64,
    next_number: u64,
}

impl Frames {
    fn new(header: &[u8], name: &str, key: Option<&Key>) -> Self {
        let cipher = key.map(|key| {
            let secret = hkdf::Salt::new(hkdf::HKDF_SHA256, &header[HEADER_BYTES - SALT_BYTES..]).extract(&key.0);
            let info = [name.as_bytes()];
            let derived = secret.expand(&info, &aead::AES_256_GCM).expect("HKDF can derive 32 bytes");
            aead::LessSafeKey::new(derived.into())
        });
        Self { cipher, checksum_seed: xxh3_64(&[header, name.as_bytes()].concat()), next_number: 0 }
    }

    fn nonce(&self) -> aead::Nonce {
        let mut nonce = [0; aead::NONCE_LEN];
        nonce[..8].copy_from_slice(&self.next_number.to_le_bytes());
        aead::Nonce::assume_unique_for_key(nonce)
    }

    fn checksum(&self, block: &[u8], is_last: u8) -> [u8; CHECKSUM_BYTES] {
        xxh3_64_with_seed(block, self.checksum_seed ^ (self.next_number << 8 | u64::from(is_last))).to_le_bytes()
    }
}

/// Writes one object. It exists only after [`Writer::finish`].
pub struct Writer {
    upload: Upload,
    frames: Frames,
    /// Encoded records that are not compressed yet.
    records: Vec<u8>,
}

impl Writer {
    pub fn new(target: &Target, object: &Object) -> Result<Self, Error> {
        let salt: [u8; SALT_BYTES] = actd_kit::random::bytes().map_err(|e| Error::Failed(e.to_string()))?;
        let header = [MAGIC, &[VERSION, u8::from(target.key.is_some())], &salt].concat();
        let name = object.name();
        let mut upload = target.upload(&name);
        upload.write(&header)?;
        Ok(Self { upload, frames: Frames::new(&header, &name, target.key.as_deref()), records: Vec::new() })
    }

    pub fn add(&mut self, record: &Record<&[u8]>) -> Result<(), Error> {
        record.encode(&mut self.records);
        if self.records.len() >= record::BLOCK_BYTES { self.flush(false) } else { Ok(()) }
    }

    /// Adds records that are already compressed.
    pub fn add_block(&mut self, block: Vec<u8>) -> Result<(), Error> {
        if !self.records.is_empty() {
            self.flush(false)?;
        }
        self.write_frame(block, false)
    }

    /// Completes the object, and returns its size.
    pub fn finish(mut self) -> Result<u64, Error> {
        self.flush(true)?;
        self.upload.finish()
    }

    fn flush(&mut self, is_last: bool) -> Result<(), Error> {
        let block = record::compress(&mut self.records);
        self.write_frame(block, is_last)
    }

    fn write_frame(&mut self, mut block: Vec<u8>, is_last: bool) -> Result<(), Error> {
        let frames = &mut self.frames;
        let is_last = u8::from(is_last);
        if let Some(cipher) = &frames.cipher {
            let sealed = cipher.seal_in_place_append_tag(frames.nonce(), aead::Aad::from([is_last]), &mut block);
            sealed.map_err(|_| Error::Failed("cannot encrypt the backup".to_owned()))?;
        }
        let len = u32::try_from(block.len()).expect("a block has less than 4 GiB, like a row");
        let checksum = frames.checksum(&block, is_last);
        frames.next_number += 1;
        [&len.to_le_bytes()[..], &[is_last], &block, &checksum].into_iter().try_for_each(|part| self.upload.write(part))
    }
}

/// Reads and checks one object.
pub struct Reader<'a> {
    download: &'a mut Download,
    name: String,
    /// Number of bytes that are not read yet.
    remaining: u64,
    frames: Option<Frames>,
    /// The remaining records of the current block.
    records: Bytes,
    is_last_block: bool,
}

impl<'a> Reader<'a> {
    /// `object` must be the next one in `download`.
    pub fn new(target: &Target, download: &'a mut Download, object: &Object) -> Result<Self, Error> {
        let mut reader = Self {
            download,
            name: object.name(),
            remaining: object.bytes,
            frames: None,
            records: Bytes::new(),
            is_last_block: false,
        };
        let header = reader.read(HEADER_BYTES)?;
        let key_error = |reason| Error::Key { object: reader.name.clone(), reason };
        match (header.strip_prefix(MAGIC), &target.key) {
            (Some([VERSION, 0, ..]), None) | (Some([VERSION, 1, ..]), Some(_)) => {}
            (Some([VERSION, 1, ..]), None) => return Err(key_error("it is encrypted; set --backup-key-file")),
            // Otherwise anybody who can write to the target could add changes to an encrypted backup.
            (Some([VERSION, 0, ..]), Some(_)) => return Err(key_error("it is not encrypted; omit --backup-key-file")),
            (Some([version, ..]), _) if *version > VERSION => {
                return Err(
                    reader.damaged(&format!("it has format {version}; use the newer release of actd that wrote it"))
                );
            }
            _ => return Err(reader.damaged("its header is invalid")),
        }
        reader.frames = Some(Frames::new(&header, &reader.name, target.key.as_deref()));
        Ok(reader)
    }

    pub fn damaged(&self, reason: &str) -> Error {
        Error::Damaged { object: self.name.clone(), reason: reason.to_owned() }
    }

    /// Returns the next record, or `None` at the end of the object.
    pub fn next_record(&mut self) -> Result<Option<Record>, Error> {
        while self.records.is_empty() {
            if self.is_last_block {
                return if self.remaining == 0 {
                    Ok(None)
                } else {
                    Err(self.damaged("there is unexpected data after its end"))
                };
            }
            self.read_block()?;
        }
        Record::decode(&mut self.records).map(Some).ok_or_else(|| self.damaged("a record is invalid"))
    }

    /// Reads the rest of the object, to check it.
    pub fn verify(mut self) -> Result<(), Error> {
        while self.next_record()?.is_some() {}
        Ok(())
    }

    fn read_block(&mut self) -> Result<(), Error> {
        let mut head = self.read(FRAME_HEAD_BYTES)?;
        let len = head.get_u32_le() as usize;
        let is_last = head.get_u8();
        let mut block = self.read(len)?;
        let checksum = self.read(CHECKSUM_BYTES)?;
        let frames = self.frames.as_mut().expect("the header was read");
        if checksum != frames.checksum(&block, is_last)[..] {
            return Err(self.damaged("a checksum is wrong"));
        }
        if let Some(cipher) = &frames.cipher {
            let mut buffer = block.to_vec();
            let Ok(plain) = cipher.open_in_place(frames.nonce(), aead::Aad::from([is_last]), &mut buffer) else {
                return Err(Error::Key { object: self.name.clone(), reason: "it was encrypted with a different key" });
            };
            let plain_len = plain.len();
            block = Bytes::from(buffer).slice(..plain_len);
        }
        frames.next_number += 1;
        self.is_last_block = is_last == 1;
        self.records = record::decompress(&block).ok_or_else(|| self.damaged("a block cannot be decompressed"))?;
        Ok(())
    }

    fn read(&mut self, len: usize) -> Result<Bytes, Error> {
        self.remaining = self.remaining.checked_sub(len as u64).ok_or_else(|| self.damaged("it is truncated"))?;
        self.download.read(len)
    }
}
