// The inbox table in PostgreSQL: its definition, and the check of the Rust and Python inboxes.
"use strict";

/** @typedef {import("./inbox.js").Table} Table */

const KEYS = "('scope', 'message_id')";
const DROPS = "can drop or change a marker on insert";
const INEXACT = "which can treat different keys as equal";

// The table, its partitions, and the tables behind it if it is a view.
const TABLES = `(SELECT r.oid UNION ALL SELECT p.relid FROM pg_catalog.pg_partition_tree(r.oid) p UNION ALL
  SELECT d.refobjid FROM pg_catalog.pg_rewrite v JOIN pg_catalog.pg_depend d
    ON d.objid = v.oid AND d.classid = 'pg_catalog.pg_rewrite'::regclass
  WHERE v.ev_class = r.oid AND d.refclassid = 'pg_catalog.pg_class'::regclass)`;

const FLAW = `SELECT coalesce(
  CASE r.relpersistence WHEN 'u' THEN 'it is UNLOGGED' WHEN 't' THEN 'it is TEMPORARY' END,
  (SELECT 'it has no unique key on exactly (scope, message_id)' WHERE r.relkind IN ('r', 'p') AND NOT EXISTS (
    SELECT FROM pg_catalog.pg_index i
    WHERE i.indrelid = r.oid AND i.indisunique AND i.indimmediate AND i.indpred IS NULL AND i.indnkeyatts = 2
      AND (SELECT count(*) FROM pg_catalog.pg_attribute k
        WHERE k.attrelid = r.oid AND k.attname IN ${KEYS} AND k.attnum IN (i.indkey[0], i.indkey[1])) = 2)),
  (SELECT 'its column ' || a.attname || ' is ' || pg_catalog.format_type(a.atttypid, a.atttypmod)
      || coalesce(' COLLATE ' || pg_catalog.quote_ident(c.collname), '') || ', ${INEXACT}'
    FROM pg_catalog.pg_attribute a JOIN pg_catalog.pg_type t ON t.oid = a.atttypid
      LEFT JOIN pg_catalog.pg_collation c ON c.oid = a.attcollation
    WHERE a.attrelid = r.oid AND a.attname IN ${KEYS} AND (
      coalesce(nullif(t.typbasetype, 0), t.oid) NOT IN ('pg_catalog.text'::regtype, 'pg_catalog.varchar'::regtype)
      OR NOT coalesce(c.collisdeterministic, true) OR a.atttypmod BETWEEN 4 AND 258) LIMIT 1),
  (SELECT 'its index ' || i.indexrelid::pg_catalog.regclass || ' has a collation of its own, ${INEXACT}'
    FROM pg_catalog.pg_index i WHERE i.indrelid = r.oid AND i.indisunique AND EXISTS (
      SELECT FROM pg_catalog.pg_collation c WHERE c.oid = ANY (i.indcollation) AND NOT c.collisdeterministic) LIMIT 1),
  (SELECT 'its trigger ' || pg_catalog.quote_ident(g.tgname) || ' ${DROPS}' FROM pg_catalog.pg_trigger g
    WHERE g.tgrelid IN ${TABLES} AND NOT g.tgisinternal AND g.tgenabled IN ('O', 'A')
      AND g.tgtype & 5 = 5 AND g.tgtype & 66 <> 0 LIMIT 1),
  (SELECT 'its rule ' || pg_catalog.quote_ident(w.rulename) || ' ${DROPS}' FROM pg_catalog.pg_rewrite w
    WHERE w.ev_class IN ${TABLES} AND w.ev_type IN ('2', '3') AND w.ev_enabled IN ('O', 'A') LIMIT 1),
  (SELECT 'its policy ' || pg_catalog.quote_ident(o.polname) || ' hides markers based on columns outside the key'
    FROM pg_catalog.pg_policy o JOIN pg_catalog.pg_depend d
        ON d.objid = o.oid AND d.classid = 'pg_catalog.pg_policy'::regclass AND d.refobjid = o.polrelid
      JOIN pg_catalog.pg_attribute a ON a.attrelid = o.polrelid AND a.attnum = d.refobjsubid
    WHERE o.polrelid IN ${TABLES} AND o.polcmd IN ('r', '*') AND pg_catalog.pg_get_expr(o.polqual, o.polrelid) <> 'true'
      AND a.attname NOT IN ${KEYS} AND pg_catalog.row_security_active(o.polrelid) LIMIT 1)
) AS flaw FROM pg_catalog.pg_class r WHERE r.oid = pg_catalog.to_regclass(?)`;

/**
 * @param {Table} table
 * @param {boolean} digests
 * @returns {string}
 */
function schema({ quoted, index }, digests) {
  return `CREATE TABLE IF NOT EXISTS ${quoted} (
    scope varchar(255) NOT NULL,
    message_id varchar(255) NOT NULL,
    processed_at timestamptz NOT NULL DEFAULT now(),${digests ? "\n    digest bytea," : ""}
    PRIMARY KEY (scope, message_id)
);
CREATE INDEX IF NOT EXISTS ${index} ON ${quoted} (processed_at);
`;
}

/**
 * Returns the reason why the table could confuse two messages or lose a marker, if there is one.
 * @param {Table} table
 * @returns {import("./drivers.js").Steps<string | undefined>}
 */
function* flaw({ quoted }) {
  const [row] = yield { sql: FLAW, args: [quoted] };
  return row === undefined ? "it does not exist" : (row.flaw ?? undefined);
}

module.exports = { flaw, schema };
