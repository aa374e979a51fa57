//! The tests of the release tier: the AWS destinations, whose SDK takes minutes to compile.

mod conformance;
mod sns;
mod sqs;
