// Inserts the rows 1, 2, 3, ... with node-postgres, and ends at the first error. The arguments are those of drivers.py.
const { setTimeout: sleep } = require("node:timers/promises");
const { Client } = require("pg");

async function main(name, setup) {
  const client = new Client();
  await client.connect();
  await client.query(setup);
  for (let number = 1; ; number++) {
    // A name makes it a prepared statement.
    const statement = number % 2 ? "insert" : undefined;
    await client.query({ name: statement, text: "INSERT INTO numbered VALUES ($1, $2)", values: [name, number] });
    await sleep(100);
  }
}

main(...process.argv.slice(2));
