// A pool of Node's pg for scripts/long/rotations, set up as docs/reference/rotator.md says.

const fs = require('fs')
const pg = require('pg')
const { setTimeout: sleep } = require('timers/promises')

class Client extends pg.Client {
  constructor(options) {
    super({ ...options, connectionString: fs.readFileSync('/run/secrets/pooled', 'utf8').trim() })
  }
}

async function main() {
  const pool = new pg.Pool({ Client, maxUses: 20 })
  while (!fs.existsSync('stop')) {
    console.log((await pool.query('SELECT session_user')).rows[0].session_user)
    await sleep(100)
  }
  await pool.end()
}

main()
