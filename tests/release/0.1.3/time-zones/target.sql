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
-- Name: visits; Type: TABLE; Schema: public; Owner: -
--

CREATE TABLE public.visits (
    id bigint NOT NULL,
    local timestamp with time zone,
    created timestamp with time zone,
    note text
);


--
-- Name: TABLE visits; Type: COMMENT; Schema: public; Owner: -
--

COMMENT ON TABLE public.visits IS 'Replicated by litepost';


--
-- Data for Name: litepost_ledger; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.litepost_ledger (origin, epoch, destination, generation, lane, lanes, seq, token, last_hash, updated_at) FROM stdin;
fc841b5120bacc968d230b05d28cf51c	1	shop.copy	0	0	1	1	1	1:11E1B99B5346813FB305ADE6	1798684861657
\.


--
-- Data for Name: litepost_ledger_event; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.litepost_ledger_event (origin, epoch, destination, generation, lane, seq, hash, applied_at) FROM stdin;
\.


--
-- Data for Name: litepost_target_state; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.litepost_target_state (origin, epoch, destination, generation, lane, state) FROM stdin;
fc841b5120bacc968d230b05d28cf51c	1	shop.copy	0	0	{"is_live":true,"rows_copied":1,"version":51,"tables":{"visits":{"stamp":"8E5EEA75463AA04239AC15F9","installation":-1227588351483854442,"copy":"all","rows":1}}}
\.


--
-- Data for Name: litepost_target_table; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.litepost_target_table (name, record) FROM stdin;
visits	{"origin":"fc841b5120bacc968d230b05d28cf51c","epoch":1,"source":"visits","created":true,"cut_over":false,"overwrote":false,"shape":"852a703f","types":{"created":"timestamptz","id":"bigint","local":"timestamptz","note":"text"},"zones":{"local":"America/Chicago"}}
\.


--
-- Data for Name: visits; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.visits (id, local, created, note) FROM stdin;
1	2026-07-01 14:00:00+00	2026-07-01 09:00:00+00	first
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
-- Name: visits visits_pkey; Type: CONSTRAINT; Schema: public; Owner: -
--

ALTER TABLE ONLY public.visits
    ADD CONSTRAINT visits_pkey PRIMARY KEY (id);


--
-- PostgreSQL database dump complete
--


