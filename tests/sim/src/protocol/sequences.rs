//! The sequence numbers that idempotent producers give their batches. They are in the header of
//! each record.

use ringmq_schema::record::RecordHeader;
use ringmq_schema::zerocopy::FromBytes;

/// Sets the producer id and the sequence number in every record of a batch.
pub fn set_producer_sequence(batch: &mut [u8], producer: u64, sequence: u32) {
    let mut at = 0;
    while let Ok((header, _)) = RecordHeader::mut_from_prefix(&mut batch[at..]) {
        header.producer_id = producer.into();
        header.producer_sequence = sequence.into();
        header.update_checksum();
        at += header.prefix.length.get() as usize;
    }
}

/// Producer id and sequence number of a batch, and the id of its first message.
pub fn read_producer_sequence(batch: &[u8]) -> Option<(u64, u32, [u8; 16])> {
    let (header, _) = RecordHeader::ref_from_prefix(batch).ok()?;
    Some((header.producer_id.get(), header.producer_sequence.get(), header.message_id))
}
