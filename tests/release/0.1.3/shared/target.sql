--
-- PostgreSQL database dump
--


-- Dumped from database version 15.20 (Debian 15.20-0+deb12u1)
-- Dumped by pg_dump version 15.20 (Debian 15.20-0+deb12u1)

SET statement_timeout = 0;
SET lock_timeout = 0;
SET idle_in_transaction_session_timeout = 0;
SET client_encoding = 'UTF8';
SET standard_conforming_strings = on;
SELECT pg_catalog.set_config('search_path', '', false);
SET check_function_bodies = false;
SET xmloption = content;
SET client_min_messages = warning;
SET row_security = off;

--
-- Name: public; Type: SCHEMA; Schema: -; Owner: -
--

-- *not* creating schema, since initdb creates it


--
-- Name: SCHEMA public; Type: COMMENT; Schema: -; Owner: -
--

COMMENT ON SCHEMA public IS '';


SET default_tablespace = '';

SET default_table_access_method = heap;

--
-- Name: litepost_ledger; Type: TABLE; Schema: public; Owner: -
--

CREATE TABLE public.litepost_ledger (
    origin text NOT NULL,
    epoch bigint NOT NULL,
    destination text NOT NULL,
    generation bigint NOT NULL,
    lane bigint NOT NULL,
    lanes bigint NOT NULL,
    seq bigint NOT NULL,
    token bigint NOT NULL,
    last_hash text NOT NULL,
    updated_at bigint NOT NULL
);


--
-- Name: litepost_ledger_event; Type: TABLE; Schema: public; Owner: -
--

CREATE TABLE public.litepost_ledger_event (
    origin text NOT NULL,
    epoch bigint NOT NULL,
    destination text NOT NULL,
    generation bigint NOT NULL,
    lane bigint NOT NULL,
    seq bigint NOT NULL,
    hash text NOT NULL,
    applied_at bigint NOT NULL
);


--
-- Name: litepost_target_copy; Type: TABLE; Schema: public; Owner: -
--

CREATE TABLE public.litepost_target_copy (
    source text NOT NULL,
    name text NOT NULL,
    record jsonb NOT NULL
);


--
-- Name: litepost_target_source; Type: TABLE; Schema: public; Owner: -
--

CREATE TABLE public.litepost_target_source (
    name text NOT NULL,
    origin text,
    epoch bigint NOT NULL,
    former text[] DEFAULT '{}'::text[] NOT NULL,
    last_commit timestamp with time zone
);


--
-- Name: litepost_sources; Type: VIEW; Schema: public; Owner: -
--

CREATE VIEW public.litepost_sources AS
 SELECT s.name,
    s.last_commit,
    ( SELECT jsonb_object_agg(c.name, ( SELECT jsonb_agg(k.k ORDER BY k.k) AS jsonb_agg
                   FROM jsonb_object_keys((c.record -> 'types'::text)) k(k))) AS jsonb_object_agg
           FROM public.litepost_target_copy c
          WHERE (c.source = s.name)) AS tables
   FROM public.litepost_target_source s
  WHERE (s.origin IS NOT NULL);


--
-- Name: litepost_target_state; Type: TABLE; Schema: public; Owner: -
--

CREATE TABLE public.litepost_target_state (
    origin text NOT NULL,
    epoch bigint NOT NULL,
    destination text NOT NULL,
    generation bigint NOT NULL,
    lane bigint NOT NULL,
    state text NOT NULL
);


--
-- Name: litepost_target_table; Type: TABLE; Schema: public; Owner: -
--

CREATE TABLE public.litepost_target_table (
    name text NOT NULL,
    record text NOT NULL
);


--
-- Name: orders; Type: TABLE; Schema: public; Owner: -
--

CREATE TABLE public.orders (
    tenant text NOT NULL,
    id bigint NOT NULL,
    total bigint,
    currency text
);


--
-- Name: TABLE orders; Type: COMMENT; Schema: public; Owner: -
--

COMMENT ON TABLE public.orders IS 'Replicated by litepost';


--
-- Data for Name: litepost_ledger; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.litepost_ledger (origin, epoch, destination, generation, lane, lanes, seq, token, last_hash, updated_at) FROM stdin;
473FECEC2E56D394B5E0A82E	1	shop.all	0	0	1	1	1	1:6A2000AA5B2A4DBFFB105B6F	1798684862426
52C0118025261DF84B1A819D	1	shop.all	0	0	1	1	1	1:1C0F382C5A65A257C4FBC36C	1798684862473
\.


--
-- Data for Name: litepost_ledger_event; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.litepost_ledger_event (origin, epoch, destination, generation, lane, seq, hash, applied_at) FROM stdin;
\.


--
-- Data for Name: litepost_target_copy; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.litepost_target_copy (source, name, record) FROM stdin;
bolt.db	orders	{"epoch": 1, "shape": "da92d654", "types": {"id": "bigint", "total": "bigint"}, "origin": "473FECEC2E56D394B5E0A82E", "source": "orders", "created": true, "replica": "shop.all", "cut_over": false, "overwrote": false}
acme.db	orders	{"epoch": 1, "shape": "bdbdd239", "types": {"id": "bigint", "total": "bigint", "currency": "text"}, "origin": "52C0118025261DF84B1A819D", "source": "orders", "created": true, "replica": "shop.all", "cut_over": false, "overwrote": false}
\.


--
-- Data for Name: litepost_target_source; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.litepost_target_source (name, origin, epoch, former, last_commit) FROM stdin;
bolt.db	473FECEC2E56D394B5E0A82E	1	{}	2027-01-01 02:41:02.426773+00
acme.db	52C0118025261DF84B1A819D	1	{}	2027-01-01 02:41:02.474377+00
pump-17	\N	1	{F54C7F8D0B2615AC7C20F737}	\N
\.


--
-- Data for Name: litepost_target_state; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.litepost_target_state (origin, epoch, destination, generation, lane, state) FROM stdin;
473FECEC2E56D394B5E0A82E	1	shop.all	0	0	{"is_live":true,"rows_copied":2,"version":51,"tables":{"orders":{"stamp":"CCE0AB563C7C61ED36FB704C","installation":-7107194276223813171,"copy":"all","rows":2}}}
52C0118025261DF84B1A819D	1	shop.all	0	0	{"is_live":true,"rows_copied":2,"version":52,"tables":{"orders":{"stamp":"00E0D5FF5EFA516FE6614EEA","installation":7081195357030785743,"copy":"all","rows":2}}}
\.


--
-- Data for Name: litepost_target_table; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.litepost_target_table (name, record) FROM stdin;
orders	{"origin":"shared","source":"","created":true,"cut_over":false,"overwrote":false,"shape":"","types":{},"source_column":"tenant"}
\.


--
-- Data for Name: orders; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.orders (tenant, id, total, currency) FROM stdin;
bolt.db	1	40	\N
bolt.db	2	50	\N
acme.db	1	40	EUR
acme.db	2	50	EUR
\.


--
-- Name: litepost_ledger_event litepost_ledger_event_pkey; Type: CONSTRAINT; Schema: public; Owner: -
--

ALTER TABLE ONLY public.litepost_ledger_event
    ADD CONSTRAINT litepost_ledger_event_pkey PRIMARY KEY (origin, epoch, destination, generation, lane, seq);


--
-- Name: litepost_ledger litepost_ledger_pkey; Type: CONSTRAINT; Schema: public; Owner: -
--

ALTER TABLE ONLY public.litepost_ledger
    ADD CONSTRAINT litepost_ledger_pkey PRIMARY KEY (origin, epoch, destination, generation, lane);


--
-- Name: litepost_target_copy litepost_target_copy_pkey; Type: CONSTRAINT; Schema: public; Owner: -
--

ALTER TABLE ONLY public.litepost_target_copy
    ADD CONSTRAINT litepost_target_copy_pkey PRIMARY KEY (source, name);


--
-- Name: litepost_target_source litepost_target_source_pkey; Type: CONSTRAINT; Schema: public; Owner: -
--

ALTER TABLE ONLY public.litepost_target_source
    ADD CONSTRAINT litepost_target_source_pkey PRIMARY KEY (name);


--
-- Name: litepost_target_state litepost_target_state_pkey; Type: CONSTRAINT; Schema: public; Owner: -
--

ALTER TABLE ONLY public.litepost_target_state
    ADD CONSTRAINT litepost_target_state_pkey PRIMARY KEY (origin, epoch, destination, generation, lane);


--
-- Name: litepost_target_table litepost_target_table_pkey; Type: CONSTRAINT; Schema: public; Owner: -
--

ALTER TABLE ONLY public.litepost_target_table
    ADD CONSTRAINT litepost_target_table_pkey PRIMARY KEY (name);


--
-- Name: orders orders_pkey; Type: CONSTRAINT; Schema: public; Owner: -
--

ALTER TABLE ONLY public.orders
    ADD CONSTRAINT orders_pkey PRIMARY KEY (tenant, id);


--
-- PostgreSQL database dump complete
--


