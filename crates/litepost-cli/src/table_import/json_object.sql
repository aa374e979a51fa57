-- True only if the text HEADERS is a JSON object. It is also false for one of more than 4,000 tokens or 100 levels.
--
-- A trigger cannot ask SQLite: up to 3.41 it refuses json_valid there under PRAGMA trusted_schema = OFF, and json_tree raises an
-- error. So this is a shift-reduce parser. In `stack`, S is a string, V another value, and O and A an open object and array.
EXISTS (WITH RECURSIVE parser(token, rest, stack) AS (
  -- Escapes become _ or \u, so that the next quote ends a string.
  SELECT '', replace(replace(replace(replace(replace(replace(replace(replace(ltrim(HEADERS, char(32, 9, 10, 13)),
    '\\', '_'), '\"', '_'), '\/', '_'), '\b', '_'), '\f', '_'), '\n', '_'), '\r', '_'), '\t', '_'), ''
  WHERE ltrim(HEADERS, char(32, 9, 10, 13)) GLOB '{*' AND NOT instr(HEADERS, char(0))
  UNION ALL
  SELECT
    substr(rest, 1, TOKEN_LENGTH),
    ltrim(substr(rest, 1 + TOKEN_LENGTH), char(32, 9, 10, 13)),
    replace(replace(replace(replace(replace(replace(replace(replace(replace(replace(replace(stack || CASE
        WHEN token IN ('', '{', '}', '[', ']', ':', ',') THEN token
        WHEN token GLOB '"*"' AND token NOT GLOB '*[' || char(1) || '-' || char(31) || ']*'
          AND token NOT GLOB '*\[^u]*' AND token NOT GLOB '*\u[^0-9a-fA-F]*' AND token NOT GLOB '*\u?[^0-9a-fA-F]*'
          AND token NOT GLOB '*\u??[^0-9a-fA-F]*' AND token NOT GLOB '*\u???[^0-9a-fA-F]*' THEN 'S'
        -- The comparison converts the text only if all of it is a number.
        WHEN token IN ('true', 'false', 'null') OR CAST(token AS NUMERIC) = token AND token GLOB '*[0-9]'
          AND ltrim(token, '-') GLOB '[0-9]*' AND ltrim(token, '-') NOT GLOB '0[0-9]*' AND token NOT GLOB '*.[^0-9]*' THEN 'V'
        ELSE '!' END,
      '{}', 'V'), '[]', 'V'), 'O}', 'V'), 'A]', 'V'), ':S', ':V'), '[S', '[V'), 'A,S', 'A,V'),
      '{S:V', 'O'), 'O,S:V', 'O'), '[V', 'A'), 'A,V', 'A')
  FROM parser WHERE (token <> '' OR rest <> '') AND length(stack) < 400 LIMIT 4002
) SELECT 1 FROM parser WHERE token = '' AND rest = '' AND stack = 'V')
