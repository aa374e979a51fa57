//! The conformance suite on the AWS destinations.

use litepost_testkit::conformance;

conformance!(sqs_fifo, crate::extended::sqs::fifo);
mod sqs_standard {
    // The cases that groups and deduplication ids, which a standard queue has not, could make a difference in.
    litepost_testkit::conformance!(@cases crate::extended::sqs::standard;
        delivers keeps_bytes_exactly keeps_headers_exactly acknowledgement_lost shutdown_mid_batch);
}
conformance!(sns_fifo, crate::extended::sns::fifo);
mod sns_standard {
    // As with the queue.
    litepost_testkit::conformance!(@cases crate::extended::sns::standard;
        delivers keeps_bytes_exactly keeps_headers_exactly acknowledgement_lost shutdown_mid_batch);
}
