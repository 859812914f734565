//! Messages of peers, and stored records with the specs in them.
#![no_main]

use libfuzzer_sys::fuzz_target;
use shoal_protocol::codec::{decode, decode_lenient, encode};
use shoal_protocol::peer::message::PeerMessage;
use shoal_protocol::record::Record;
use shoal_protocol::spec::validate::read_template;
use shoal_protocol::value::Value;

fuzz_target!(|frame: &[u8]| {
    if let Ok(message) = decode_lenient::<PeerMessage>(frame) {
        let (encoded, _) = (shoal_protocol::codec::encode(&message), message.level());
        assert!(
            encoded.is_err() || encoded.is_ok_and(|frame| decode::<PeerMessage>(&frame).is_ok())
        );
    }

    if let Ok(record) = decode::<Record>(frame) {
        let _ = (record.hash(), record.level());
        if let Ok(Some(value)) = Value::from_record(&record) {
            let _ = (value.check(&record.key), value.encode());
        }
        assert_eq!(encode(&record).and_then(|frame| decode(&frame)), Ok(record));
    }

    if let Ok(json) = str::from_utf8(frame) {
        let _ = read_template(json);
    }
});
