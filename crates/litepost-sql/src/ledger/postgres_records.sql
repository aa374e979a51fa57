CREATE TABLE IF NOT EXISTS litepost_relay_applied (
  origin text NOT NULL, epoch bigint NOT NULL, destination text NOT NULL, generation bigint NOT NULL, lane bigint NOT NULL,
  seq bigint NOT NULL, previous_seq bigint NOT NULL, replays bigint NOT NULL, total_bytes bigint NOT NULL, applied_at bigint NOT NULL, events text NOT NULL,
  PRIMARY KEY (origin, epoch, destination, generation, lane, seq)
);
