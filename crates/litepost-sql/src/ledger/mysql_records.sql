CREATE TABLE IF NOT EXISTS litepost_relay_applied (
  origin varchar(64) NOT NULL, epoch bigint NOT NULL, destination varchar(255) NOT NULL, generation bigint NOT NULL, lane bigint NOT NULL,
  seq bigint NOT NULL, previous_seq bigint NOT NULL, replays bigint NOT NULL, total_bytes bigint NOT NULL, applied_at bigint NOT NULL, events longtext NOT NULL,
  PRIMARY KEY (origin, epoch, destination, generation, lane, seq)
) ENGINE = InnoDB CHARACTER SET utf8mb4 COLLATE utf8mb4_bin;
