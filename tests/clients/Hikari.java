// A pool of HikariCP for scripts/long/rotations, set up as docs/reference/rotator.md says.

import com.zaxxer.hikari.HikariDataSource;
import java.io.File;

class Hikari {
    public static void main(String[] arguments) throws Exception {
        try (var pool = new HikariDataSource()) {
            pool.setJdbcUrl("jdbc:postgresql://?service=db&targetServerType=primary");
            pool.setMaximumPoolSize(3);
            // The least that it accepts, so that the run has new logins.
            pool.setMaxLifetime(30_000);
            while (!new File("stop").exists()) {
                try (var session = pool.getConnection();
                        var rows = session.createStatement().executeQuery("SELECT session_user")) {
                    rows.next();
                    System.out.println(rows.getString(1));
                }
                Thread.sleep(100);
            }
        }
    }
}
