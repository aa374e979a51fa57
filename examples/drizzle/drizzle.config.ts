import { defineConfig } from "drizzle-kit";

export default defineConfig({
  dialect: "sqlite",
  schema: "./src/schema.ts",
  dbCredentials: { url: "shop.db" },
  // Without this, `drizzle-kit push` drops litepost's tables.
  tablesFilter: ["!litepost_*", "!inbox"],
});
